// The fragmenter `balanced`. Both functions leave the order within a fragment and the shards to make_plan().
#pragma once

#include <cstdint>

#include "diloco/fragment/plan.h"

namespace diloco {

// Whole tensors, longest first, each into the currently lightest of `bins` fragments. There are at least as many tensors as bins.
Plan balanced_plan(const Layout& layout, std::uint32_t bins);

// The same, if its largest fragment is at most 1.25 times the mean. Otherwise large tensors are split into row ranges until it is,
// in this order:
//   1. those that exceed the bound by themselves;
//   2. averaged tensors and isotropically merged stacks, whose merge does not change;
//   3. stacks under RDA, then matrices under RDA, then matrices under the isotropic merge, where a range is merged as a tensor.
// Tensors below 2^20 elements stay whole, and so do matrices below 2^22 that are not averaged. If they put the bound out of reach,
// tensors are split only until the largest fragment is within a tenth of what splitting can give.
Plan balanced_plan_with_rows(const Layout& layout, std::uint32_t bins, const Settings& settings);

}  // namespace diloco
