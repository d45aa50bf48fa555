// Shortens the outer step of a fragment whose tensors overshoot. docs/design/algorithm.md gives the reasons.
#pragma once

#include <cstddef>
#include <optional>
#include <vector>

#include "diloco/core/rebound.h"
#include "diloco/merge/merge.h"

namespace diloco {

// Owns the rebound of one fragment's tensors, and the shares of their outer steps that are left.
class Damping {
 public:
  Damping() = default;
  Damping(const std::vector<Segment>& segments, const IsoPlan& iso);

  // Takes a round of the early phase, and damps the rate of its averaged tensors. Returns whether the rate is now lower.
  // The outer momentum that follows that phase is stable even if the learners undo a whole step.
  bool damp_averaged(MergeJob& job, const Rebound::Reach& reach);

  // Takes any round. Returns the segment of a matrix that keeps overshooting, if a lower gain can help.
  std::optional<std::size_t> overshooting_matrix(const MergeJob& job, const Rebound::Reach& reach, bool is_early);
  // The lower gain lasts until the phase ends, because the swing would come back.
  void halve_gain() { matrices_.set_share(matrices_.share / 2); }
  // Returns what is left of the job's iso gain.
  float gain(const MergeJob& job) const;

 private:
  struct Group {
    std::vector<std::size_t> segments;
    Rebound rebound;
    float share = 1.0F;

    void set_share(float value);
  };

  Group matrices_, averaged_;
  bool is_early_ = false;  // in the last round
};

}  // namespace diloco
