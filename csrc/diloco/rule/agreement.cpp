#include "diloco/rule/agreement.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>

#include "diloco/kernels/kernels.h"
#include "diloco/merge/members.h"
#include "diloco/rule/constants.h"

namespace diloco::rule {
namespace {

using kernels::kBlock;

struct WeightSample {
  std::vector<float> theta, pseudo_gradient;
  std::vector<std::size_t> segments;  // of each value
};

// These bound the time that a sample takes on the I/O thread. A codec decodes only whole blocks.
constexpr std::uint64_t kSampledBlocks = 32, kValuesOfBlock = 320;
constexpr std::size_t kSampledMembers = 16;

// Returns values from blocks that are evenly spread over these segments.
WeightSample sample_of(const MergeJob& job, const std::vector<std::size_t>& segments) {
  const auto blocks_of = [&](std::size_t segment) { return (job.in.segments[segment].numel + kBlock - 1) / kBlock; };
  std::uint64_t all = 0;
  for (const std::size_t segment : segments) all += blocks_of(segment);
  const std::uint64_t apart = (all + kSampledBlocks - 1) / kSampledBlocks;
  WeightSample sample;
  std::array<float, kBlock> mean{};
  std::uint64_t block = apart / 2;
  for (const std::size_t segment : segments) {
    const Segment& in = job.in.segments[segment];
    std::vector<SegmentMember> members;
    if (block < blocks_of(segment)) members = members_of(job, segment, total_weight(job));
    members.resize(std::min(members.size(), kSampledMembers));
    for (; block < blocks_of(segment); block += apart) {
      const std::uint64_t begin = block * kBlock, count = std::min(kBlock, in.numel - begin);
      mean_terms(members).sum(begin, count, mean.data());
      // An odd distance visits all columns of a matrix whose width is a power of two.
      for (std::uint64_t i = 0; i < count; i += (count / kValuesOfBlock) | 1U) {
        sample.theta.push_back(job.previous->theta->f32()[in.element_offset + begin + i]);
        sample.pseudo_gradient.push_back(mean.at(i));
        sample.segments.push_back(segment);
      }
    }
    block -= blocks_of(segment);
  }
  return sample;
}

}  // namespace

std::optional<Reading> Agreement::next(const Settings& settings, const Layout& layout, const MergeJob& job, double steps) {
  // With trigger = arrival, learners with different data pull to and fro by design.
  if (settings.trigger == Trigger::kArrival || std::ranges::none_of(job.members, has_weight)) return std::nullopt;
  // The drift of a table's unused rows would always agree with itself.
  std::vector<std::size_t> segments;
  for (std::size_t i = 0; i < job.in.segments.size(); ++i) {
    const auto iso = std::ranges::find(job.iso.tensors, i, &IsoPlan::Tensor::segment);
    if (!layout.tensors[job.in.segments[i].tensor].buffer && (iso == job.iso.tensors.end() || !iso->table)) segments.push_back(i);
  }
  const WeightSample sample = sample_of(job, segments);
  auto reading = next(sample.theta, sample.pseudo_gradient, steps);
  if (reading) {
    reading->diverges = reading->diverges && sample.theta.size() >= kFewestValues;
    reading->most_undone = sample.segments[reading->most_undone];
  }
  return reading;
}

std::optional<Reading> Agreement::next(std::span<const float> theta, std::span<const float> pseudo_gradient, double steps) {
  if (earlier_.size() != theta.size()) earlier_.assign(theta.begin(), theta.end());
  // A momentum stretches a swing over tens of steps, however short the rounds are. The average also covers at least two rounds.
  const auto weight = static_cast<float>(std::min(0.5, steps / kAgreementSteps));
  Reading reading;
  double undone = 0.0, most_undone = 0.0, way_squares = 0.0, gradient_squares = 0.0;
  for (std::size_t i = 0; i < theta.size(); ++i) {
    const double way = static_cast<double>(theta[i]) - earlier_[i], gradient = pseudo_gradient[i];
    undone += way * gradient;
    way_squares += way * way;
    gradient_squares += gradient * gradient;
    if (way * gradient > most_undone) most_undone = way * gradient, reading.most_undone = i;
    earlier_[i] = std::lerp(earlier_[i], theta[i], weight);
  }
  const double way = std::sqrt(way_squares);
  reading.agreement = -undone / (way * std::sqrt(gradient_squares));
  if (!std::isfinite(reading.agreement)) return std::nullopt;
  undone_rounds_ = reading.agreement < -kClearAgreement ? undone_rounds_ + 1 : 0;
  least_way_ = undone_rounds_ > 1 ? std::min(least_way_, way) : way;
  reading.diverges = undone_rounds_ >= kDivergingRounds && way > kDivergingGrowth * least_way_;
  return reading;
}

}  // namespace diloco::rule
