// The learner core has two layers. The tables hold the state that several components share, and answer questions about it. Each component
// carries out one step of a contribution's path, and owns the state that only this step needs.
#pragma once

#include <utility>

#include "diloco/core/learner/fragment_table.h"

namespace diloco::learner_core {

// Each table may use those that are declared before it.
struct Tables {
  explicit Tables(LearnerCoreOptions options) : context(std::move(options)) {}

  Context context;
  ModelPlan model{context};
  LinkTable links{context, model};
  FragmentTable fragments{context, model, links};
};

// A component may use all tables, and the components that its constructor is given.
class Component : protected InContext {
 protected:
  explicit Component(Tables& tables)
      : InContext(tables.context), model_(tables.model), links_(tables.links), fragments_(tables.fragments) {}

  ModelPlan& model_;
  LinkTable& links_;
  FragmentTable& fragments_;
};

}  // namespace diloco::learner_core
