#include "diloco/core/sampling.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>

#include "diloco/kernels/kernels.h"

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

double root_mean_square(std::span<const float> values) {
  return std::sqrt(kernels::norm_squared_f32(values.data(), values.size()) / static_cast<double>(values.size()));
}

}  // namespace diloco
