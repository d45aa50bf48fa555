// Chooses a few blocks of the members' pseudo-gradients, for the measurements of preset = auto.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "diloco/merge/merge.h"

namespace diloco {

// A codec decodes only whole blocks.
struct SampledBlock {
  std::size_t segment;
  std::uint64_t begin, count;
};

// Returns at most so many blocks of these segments.
std::vector<SampledBlock> evenly_spread_blocks(const PayloadLayout& layout, std::span<const std::size_t> segments, std::uint64_t most);
double root_mean_square(std::span<const float> values);

}  // namespace diloco
