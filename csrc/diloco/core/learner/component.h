// The learner core has two layers. The tables hold the state that several components share, and answer questions about it. Each component
// carries out one step of a contribution's path, and owns the state that only this step needs.
#pragma once

#include <utility>

#include "diloco/core/learner/fragment_table.h"

namespace diloco::learner_core {

// Each table may use those that are declared before it.
struct LearnerTables {
  explicit LearnerTables(LearnerCoreOptions options) : context(std::move(options)) {}

  LearnerContext context;
  ModelPlan model{context};
  LinkTable links{context, model};
  LearnerFragmentTable fragments{context, model, links};
};

// A component may use all tables, and the components that its constructor is given.
class LearnerComponent : protected InLearnerContext {
 protected:
  explicit LearnerComponent(LearnerTables& tables)
      : InLearnerContext(tables.context), model_(tables.model), links_(tables.links), fragments_(tables.fragments) {}

  ModelPlan& model_;
  LinkTable& links_;
  LearnerFragmentTable& fragments_;
};

}  // namespace diloco::learner_core
