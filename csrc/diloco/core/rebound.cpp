#include "diloco/core/rebound.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <span>

#include "diloco/core/sampling.h"
#include "diloco/merge/members.h"

namespace diloco {
namespace {

struct Sample {
  std::vector<float> theta, pseudo_gradient;
};

Sample sample_of(const MergeJob& job, std::size_t segment) {
  // The values of a row move together, so a wide matrix needs many blocks.
  constexpr std::uint64_t kBlocks = 16, kValues = 2 * kernels::kBlock;
  const Terms mean = mean_terms(members_of(job, segment, total_weight(job)));
  const float* theta = job.previous->theta->f32() + job.in.segments[segment].element_offset;
  const std::vector<SampledBlock> blocks = evenly_spread_blocks(job.in, std::array{segment}, kBlocks);
  const std::uint64_t apart = (blocks.size() * kernels::kBlock + kValues - 1) / kValues;
  Sample sample;
  std::array<float, kernels::kBlock> decoded{};
  for (const SampledBlock& block : blocks) {
    mean.sum(block.begin, block.count, decoded.data());
    for (std::uint64_t i = 0; i < block.count; i += apart) {
      sample.theta.push_back(theta[block.begin + i]);
      sample.pseudo_gradient.push_back(decoded[i]);
    }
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

std::optional<std::size_t> Rebound::next(const MergeJob& job, std::span<const std::size_t> segments, const Reach& reach) {
  // Small transformers that train well stay below half of kTooFast, and runs that diverge reach over ten times as much.
  constexpr double kTooFast = 0.025, kNoiseOfOneWeight = 0.25, kOfOneRound = 0.25;
  // A momentum stretches a swing over tens of steps, however short the rounds are. So the earlier weights are an average over that time,
  // and over at least two rounds.
  constexpr double kRememberedSteps = 32.0;
  const auto of_last = static_cast<float>(std::min(0.5, reach.steps / kRememberedSteps));
  const auto remember = [of_last](float earlier, float last) { return std::lerp(earlier, last, of_last); };
  if (reach.so_far <= 0.0) return std::nullopt;
  std::optional<std::size_t> overshoots;
  for (const std::size_t segment : segments) {
    if (job.in.segments[segment].numel == 0) continue;
    const Sample now = sample_of(job, segment);
    const double limit = std::max(kTooFast, kNoiseOfOneWeight / std::sqrt(static_cast<double>(now.theta.size())));
    Tensor& tensor = tensors_.try_emplace(segment, Tensor{now.theta}).first->second;
    tensor.own_rate = std::max(tensor.own_rate, root_mean_square(now.pseudo_gradient) / reach.so_far);
    // With this cap, one round cannot pass the limit by itself, as after a spike of the loss. A longer wait would let a swing grow.
    // It holds in both directions, so that a fast descent does not hide the swing that follows it.
    const double speed = std::clamp(speed_back(now, tensor.before, tensor.own_rate * reach.peak), -3.0 * limit, 3.0 * limit);
    tensor.speed = std::lerp(tensor.speed, speed, kOfOneRound);
    if (tensor.speed > limit) overshoots = segment;
    std::ranges::transform(tensor.before, now.theta, tensor.before.begin(), remember);
  }
  return overshoots;
}

void Rebound::begin_again() {
  for (auto& [segment, tensor] : tensors_) tensor.speed = 0.0;
}

}  // namespace diloco
