// Checksums (xxh3-64) of what a merge read and made, for the event log: `diloco replay` compares its own with them.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/base/types.h"

namespace diloco {

struct FragmentState;

struct ContentSums {
  std::vector<std::uint64_t> payloads;  // of the members in order
  std::uint64_t theta = 0;
  std::optional<std::uint64_t> outer_state;  // of optimizers that have one
};
ContentSums content_sums(const std::vector<ConstBufferPtr>& payloads, const FragmentState& state, const Parallel& parallel);

}  // namespace diloco
