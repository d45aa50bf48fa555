// The leader of an island: what all ranks are to do at the next boundary, and its own part of doing it. It owns the plan that is being
// carried out, and calls Staging and Adoptions.
#pragma once

#include <memory>

#include "diloco/core/learner/adoptions.h"

namespace diloco::learner_core {

class IslandLead : LearnerComponent {
 public:
  IslandLead(const LearnerComponent& base, Staging& staging, Adoptions& adoptions)
      : LearnerComponent(base), staging_(staging), adoptions_(adoptions) {}

  IslandOrders orders(bool plan_known);
  IslandReport report() const;
  bool busy() const;
  void on_island_planned(const IslandPlanned& event);
  void adopt_planned();
  bool has_plan() const { return planned_ != nullptr; }

 private:
  Staging& staging_;
  Adoptions& adoptions_;
  std::shared_ptr<const IslandPlan> planned_;  // being carried out
};

}  // namespace diloco::learner_core
