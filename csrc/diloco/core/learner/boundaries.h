// Handles a step boundary of the training thread: it counts the step, stages, adopts and reports to the syncer. It also decides whether
// that thread must wait ("hold"), in lockstep or while the learner delivers its last work. It owns that waiting state and the count of
// steps beyond the budget, and calls Staging, Adoptions and the IslandLead.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/core/learner/island_lead.h"
#include "diloco/core/reminder.h"

namespace diloco::learner_core {

class Boundaries : LearnerComponent {
 public:
  Boundaries(const LearnerComponent& base, Staging& staging, Adoptions& adoptions, IslandLead& lead)
      : LearnerComponent(base), staging_(staging), adoptions_(adoptions), lead_(lead) {}

  // Counts a step, and stages the fragments that need it.
  void on_boundary(const Boundary& boundary);
  // Goes on to the adoptions. With `late`, the copies are still being made, and are reported separately.
  void on_stages_done(bool late);
  // Decides again whether the training thread must wait, and adopts what is ready.
  void on_recheck();
  // Names the version that the training thread waits for in lockstep, or returns "".
  std::string holding_for() const;
  bool holding() const { return holding_ && !context().out(); }

 private:
  void warn_if_over_budget();
  void answer_if_idle(FragmentId p);
  bool must_hold(FragmentId p) const;
  bool must_finish() const;
  void warn_if_holding();

  Staging& staging_;
  Adoptions& adoptions_;
  IslandLead& lead_;
  bool holding_ = false;
  Reminder stands_still_;  // It limits how often the wait in lockstep is logged.
  std::uint64_t steps_over_budget_ = 0;
};

}  // namespace diloco::learner_core
