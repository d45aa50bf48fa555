// All that the rule remembers. A shard stores it with its weights and leaves a copy with its learners, so it outlives the syncer.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/base/inner_scale.h"
#include "diloco/base/types.h"
#include "diloco/fragment/plan.h"
#include "diloco/fragment/schedule.h"

namespace diloco::rule {

struct RuleState {
  // The learners
  std::size_t learners = 0;
  bool orthogonal = false;
  std::optional<TimePoint> missing_since;  // It is not stored, so the wait begins again after a restart.

  // Their schedule
  double peak_stride = 0.0, announced_stride = 0.0, peak_speed = 0.0;
  Clock rises_until = 0;        // Until then, the rate is taken to be in a warm-up whose end nobody has announced.
  double reached_stride = 0.0;  // the longest of this schedule so far
  Clock warmed_at = 0;          // when that has last risen

  // The choices in force
  bool halved = false;                                 // the interval of a long run
  kernels::Coarseness coarse_up = 0, coarse_down = 0;  // of the slowest uplink that rounds wait for, and of all downlinks
  double round_steps = 0.0;                            // that the momenta are made for
  InnerScale inner;
  std::map<FragmentId, float> factors;  // on the outer step. A fragment that is not listed has 1.

  bool operator==(const RuleState&) const = default;
};

struct StoredState {
  RuleState state;
  std::uint64_t revision = 0;  // Of two copies, the one with the higher revision is newer.
};

// Returns the newer of two states. A syncer without a disk may have begun one of its own, which has not seen the top of the schedule.
RuleState newer_of(const StoredState& own, const StoredState& other);

// Returns JSON of at most kMaxRuleStateBytes. If the factors of all fragments do not fit, those nearest to 1 are left out.
std::string encode(const StoredState& stored);
// Returns nothing for a text that encode() cannot have made.
std::optional<StoredState> decode(const std::string& text);

}  // namespace diloco::rule
