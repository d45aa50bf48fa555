// The run's model as this learner knows it from the WELCOMEs, and what the learner has added to its own since. Added tensors are this
// learner's alone until the run has them too (core/syncer/growth.h). It uses the LearnerContext only.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/core/held.h"
#include "diloco/core/learner/context.h"

namespace diloco::learner_core {

class ModelPlan : InLearnerContext, public HeldModel {
 public:
  struct Addition {
    std::uint32_t from = 0;               // tensors that the layout had
    std::uint64_t tokens = 0, steps = 0;  // so far
  };
  explicit ModelPlan(LearnerContext& context) : InLearnerContext(context), HeldModel(options().layout) {}

  void add_tensors(const std::vector<TensorSpec>& tensors);
  void extend(const Welcome& welcome);
  Addition added_at(FragmentId p) const;
  bool has_grown() const;
  void say_layout(Hello& hello) const;
  void say_split_plan(Hello& hello) const;
  Layout own_part_of(const Welcome& welcome) const;
  void say_alone(const Welcome& welcome);

 private:
  std::vector<Addition> growths_;
  std::vector<std::uint32_t> run_grown_from_;  // sizes of the layout before each growth of the run
};

}  // namespace diloco::learner_core
