// One boundary of the training thread: count, stage, adopt, report; and whether that thread must wait, in lockstep or while it finishes. It
// owns that waiting state and the count of steps beyond the budget, and calls Staging, Adoptions and the IslandLead.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/core/learner/island_lead.h"
#include "diloco/core/reminder.h"

namespace diloco::learner_core {

class Boundaries : Component {
 public:
  Boundaries(const Component& base, Staging& staging, Adoptions& adoptions, IslandLead& lead)
      : Component(base), staging_(staging), adoptions_(adoptions), lead_(lead) {}

  void on_boundary(const Boundary& boundary);
  void on_stages_done(bool late);
  void on_recheck();
  std::string holding_for() const;
  bool holding() const { return holding_ && !context().out(); }

 private:
  void say_over_budget();
  void say_idle(FragmentId p);
  bool must_hold(FragmentId p) const;
  bool must_finish() const;
  void say_holding();

  Staging& staging_;
  Adoptions& adoptions_;
  IslandLead& lead_;
  bool holding_ = false;
  Reminder stands_still_;  // training, in lockstep
  std::uint64_t steps_over_budget_ = 0;
};

}  // namespace diloco::learner_core
