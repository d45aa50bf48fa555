#include "diloco/core/sampling.h"

#include <algorithm>
#include <functional>
#include <numeric>

namespace diloco {

std::vector<SampledBlock> evenly_spread_blocks(const PayloadLayout& layout, std::span<const std::size_t> segments, std::uint64_t most) {
  using kernels::kBlock;
  const auto blocks_of = [&](std::size_t segment) { return (layout.segments[segment].numel + kBlock - 1) / kBlock; };
  const std::uint64_t all = std::transform_reduce(segments.begin(), segments.end(), std::uint64_t{0}, std::plus<>(), blocks_of);
  const std::uint64_t apart = (all + most - 1) / most;
  std::vector<SampledBlock> blocks;
  std::uint64_t next = apart / 2;
  for (const std::size_t segment : segments) {
    for (; next < blocks_of(segment); next += apart) {
      blocks.push_back({segment, next * kBlock, std::min(kBlock, layout.segments[segment].numel - next * kBlock)});
    }
    next -= blocks_of(segment);
  }
  return blocks;
}

SegmentMember term_of(const MergeJob& job, const MergeMember& member, std::size_t segment) {
  const Segment& encoded = job.layout_of(member).segments[segment];
  const std::byte* payload = member.payload->data() + (member.parted ? 0 : encoded.byte_offset);
  return {.codec = encoded.codec, .payload = payload, .parted = member.parted.get(), .segment = segment};
}

}  // namespace diloco
