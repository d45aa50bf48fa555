#include "diloco/core/syncer/overshoot.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "diloco/fragment/merge_kinds.h"
#include "diloco/kernels/kernels.h"
#include "diloco/merge/members.h"
#include "diloco/rule/scope.h"

namespace diloco::syncer_core {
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

std::optional<std::size_t> Overshoot::measure(const MergeJob& job, Round& round) {
  constexpr std::size_t kFewestValues = 16;  // The length of fewer values can double by chance.
  round.agreement.reset();
  // With trigger = arrival, learners with different data pull to and fro by design.
  if (settings().trigger == Trigger::kArrival || std::ranges::none_of(job.members, has_weight)) return std::nullopt;
  // The drift of a table's unused rows would always agree with itself.
  std::vector<std::size_t> segments;
  for (std::size_t i = 0; i < job.in.segments.size(); ++i) {
    const TensorSpec& tensor = fragments_.layout()->tensors[job.in.segments[i].tensor];
    const auto iso = std::ranges::find(job.iso.tensors, i, &IsoPlan::Tensor::segment);
    if (!tensor.buffer && (iso == job.iso.tensors.end() || !iso->table)) segments.push_back(i);
  }
  const WeightSample sample = sample_of(job, segments);
  const auto steps = std::ranges::max(round.members, {}, [](const Contribution& member) { return member.begin.c_steps; }).begin.c_steps;
  const auto reading = agreements_[round.fragment].next(sample.theta, sample.pseudo_gradient, static_cast<double>(steps));
  if (!reading) return std::nullopt;
  round.agreement = reading->agreement;
  if (!reading->diverges || sample.theta.size() < kFewestValues) return std::nullopt;
  return sample.segments[reading->most_undone];
}

void Overshoot::report(const MergeJob& job, std::size_t segment) {
  constexpr Seconds kAgainS = 600.0;
  const std::string& name = fragments_.layout()->tensors[job.in.segments[segment].tensor].name;
  if (rule::chooses_gains(settings())) {
    if (std::exchange(said_damping_, true)) return;
    return log(LogLevel::kInfo, "preset-choice",
               fmt::format("the learners keep undoing the outer steps on '{}', so the preset shortens those steps", name));
  }
  const bool amplified = job.iso.has(segment) && job.iso.gain > 1.0F;
  const bool averaged = !amplified && settings().outer_optimizer == OuterKind::kSgd && settings().outer_lr <= 1.0;
  if (averaged || now() < quiet_until_) return;  // An average cannot overshoot, so the learners themselves swing.
  quiet_until_ = now() + kAgainS;
  const std::string remedy =
      amplified
          ? "The isotropic merge amplifies this tensor: set iso_gain = 1 (--setting iso_gain=1), or average it through merge_overrides"
          : fmt::format("Lower outer_lr to {0:.3g} (--setting outer_lr={0:.3g})", job.outer.lr / 2);
  log(LogLevel::kWarning, "outer-step-diverges",
      fmt::format("the outer step diverges on '{}': for several rounds it has overshot, and the learners have moved the weights back. {}",
                  name, remedy));
}

}  // namespace diloco::syncer_core
