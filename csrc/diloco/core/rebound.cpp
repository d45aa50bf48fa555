#include "diloco/core/rebound.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <numeric>
#include <span>

#include "diloco/core/sampling.h"

namespace diloco {
namespace {

struct Sample {
  std::vector<float> theta, pseudo_gradient;
};

Sample sample_of(const MergeJob& job, std::size_t segment) {
  constexpr std::uint64_t kBlocks = 2;
  double total = 0.0;
  for (const MergeMember& member : job.members) total += has_weight(member) ? member.weight : 0.0;
  Terms mean;
  for (const MergeMember& member : job.members) {
    if (has_weight(member)) mean.add(term_of(job, member, segment), static_cast<float>(member.weight / total));
  }
  const float* theta = job.previous->theta->f32() + job.in.segments[segment].element_offset;
  Sample sample;
  for (const SampledBlock& block : evenly_spread_blocks(job.in, std::array{segment}, kBlocks)) {
    const std::size_t at = sample.theta.size();
    sample.theta.insert(sample.theta.end(), theta + block.begin, theta + block.begin + block.count);
    sample.pseudo_gradient.resize(sample.theta.size());
    mean.sum(block.begin, block.count, &sample.pseudo_gradient[at]);
  }
  return sample;
}

// Returns the part of the learners' movement that undoes the steps since `before`, as a root mean square and a share of the reach.
double speed_back(const Sample& now, std::span<const float> before, double reach) {
  double product = 0.0, squares = 0.0;
  for (std::size_t i = 0; i < before.size(); ++i) {
    const double step = now.theta[i] - before[i];
    product += step * now.pseudo_gradient[i];
    squares += step * step;
  }
  const double speed = product / std::sqrt(squares * static_cast<double>(before.size())) / reach;
  return std::isfinite(speed) ? speed : 0.0;
}

}  // namespace

std::optional<std::size_t> Rebound::next(const MergeJob& job, double reach) {
  // Transformers that train well stay below half of kTooFast, and runs that diverge reach over ten times as much.
  constexpr double kTooFast = 0.025, kNoiseOfOneWeight = 0.25, kOfOneRound = 0.25;
  std::optional<std::size_t> overshoots;
  for (const IsoPlan::Tensor& tensor : job.iso.tensors) {
    if (tensor.table) continue;
    const Sample now = sample_of(job, tensor.segment);
    Matrix& matrix = matrices_.try_emplace(tensor.segment, Matrix{now.theta}).first->second;
    matrix.speed = std::lerp(matrix.speed, speed_back(now, matrix.before, reach), kOfOneRound);
    // With an outer momentum a swing takes several rounds, so the earlier weights are an average too.
    std::ranges::transform(matrix.before, now.theta, matrix.before.begin(), [](float old, float last) { return std::midpoint(old, last); });
    const double noise = kNoiseOfOneWeight / std::sqrt(static_cast<double>(now.theta.size()));
    if (matrix.speed > std::max(kTooFast, noise)) overshoots = tensor.segment;
  }
  return overshoots;
}

}  // namespace diloco
