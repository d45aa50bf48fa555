// Takes the reading of rule/agreement.h in every round, and says when outer steps diverge. It owns the samples, and calls no component.
#pragma once

#include <cstddef>
#include <map>
#include <optional>

#include "diloco/core/syncer/component.h"
#include "diloco/rule/agreement.h"

namespace diloco::syncer_core {

class Overshoot : Component {
 public:
  explicit Overshoot(const Component& base) : Component(base) {}

  // Sets the round's agreement from the job's members. Returns the segment whose outer steps diverge, if there is one.
  std::optional<std::size_t> measure(const MergeJob& job, Round& round);
  // Call it once the job has the numbers of its outer step.
  void report(const MergeJob& job, std::size_t segment);

 private:
  std::map<FragmentId, rule::Agreement> agreements_;
  TimePoint quiet_until_ = 0.0;
  bool said_damping_ = false;
};

}  // namespace diloco::syncer_core
