// What a round merges, and how: made by the syncer's core of what came, and by `diloco replay` of what the event log says.
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/fragment/plan.h"
#include "diloco/merge/merge.h"

namespace diloco {

// How one fragment's payloads look, and by which rule each of its tensors is merged.
struct FragmentFormat {
  PayloadLayout contribution, anchor, image_layout, change_layout, half_layout;
  std::vector<bool> use_rda;
  IsoPlan iso;
};
FragmentFormat fragment_format(const Layout& layout, const Plan& plan, FragmentId fragment, const Settings& settings);

// What a merge costs, in floating-point operations: those of the isotropic merge, and as many as take the time of the passes over memory.
// It only serves to extrapolate from a merge that was timed to others.
double merge_work(const FragmentFormat& format);

// Without members, and without the version it makes. `image`: of the previous state.
MergeJob merge_job(const Settings& settings, const FragmentFormat& format, std::shared_ptr<const FragmentState> previous,
                   const ConstBufferPtr& image);

// The raw weight of a contribution of so many tokens and steps that started from `base`, when `current` is the newest version.
double member_weight(const Settings& settings, std::uint64_t tokens, std::uint64_t steps, const Version& base,
                     const Version& current);
// As shares of their sum; all 0 if that is 0.
void normalise(std::vector<double>& weights);

}  // namespace diloco
