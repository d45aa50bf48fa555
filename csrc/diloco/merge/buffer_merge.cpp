#include "diloco/merge/buffer_merge.h"

#include <algorithm>
#include <cmath>
#include <vector>

#include "diloco/fragment/buffers.h"

namespace diloco {
namespace {

void read_buffer(const SegmentMember& member, std::vector<float>& values) {
  Terms terms;
  terms.add(member, 1.0F);
  terms.sum(0, values.size(), values.data());
  for (float& value : values) value = 0.0F - value;
}

void take_heaviest(SegmentMembers members, std::span<const float> previous, float* next) {
  std::ranges::copy(previous, next);
  std::vector<float> values(previous.size());
  double heaviest = 0.0;
  for (const SegmentMember& member : members) {
    if (member.weight <= heaviest) continue;
    read_buffer(member, values);
    if (std::ranges::equal(values, previous)) continue;
    heaviest = member.weight;
    std::ranges::copy(values, next);
  }
}

// In f64, so that the mean of equal values is that value. Infinities count only where there is nothing else.
void take_mean(SegmentMembers members, double share, std::span<const float> previous, float* next) {
  std::vector<float> values(previous.begin(), previous.end());
  std::vector<double> sums(values.size()), weights(values.size());
  const auto add = [&](double weight) {
    for (std::size_t i = 0; i < values.size(); ++i) {
      if (std::abs(values[i]) == kBufferInfinity) continue;
      sums[i] += weight * values[i];
      weights[i] += weight;
    }
  };
  add(1.0 - share);
  for (const SegmentMember& member : members) {
    read_buffer(member, values);
    add(member.weight);
  }
  for (std::size_t i = 0; i < values.size(); ++i) next[i] = weights[i] > 0.0 ? static_cast<float>(sums[i] / weights[i]) : values[i];
}

}  // namespace

void merge_buffer(const Segment& segment, SegmentMembers members, double share, const float* previous, float* next) {
  if (segment.verbatim) {
    take_heaviest(members, {previous, segment.numel}, next);
  } else {
    take_mean(members, share, {previous, segment.numel}, next);
  }
}

}  // namespace diloco
