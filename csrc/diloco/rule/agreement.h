// The rule's one measurement: whether the learners continue the recent outer steps of a fragment, or undo them.
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/fragment/layout.h"
#include "diloco/merge/merge.h"

namespace diloco::rule {

struct Reading {
  // The cosine between the learners' mean movement and the way that the global weights have come in the last kAgreementSteps. It is
  // near 1 on a slope, near 0 at a good step length, and negative if the outer steps overshoot.
  double agreement = 0.0;
  bool diverges = false;        // The learners have clearly undone several steps in a row, and the swing has grown meanwhile.
  std::size_t most_undone = 0;  // the index of the segment, or of the sample's value, that they move back the most
};

// Owns a moving average of a sample of one fragment's weights. It is not stored, so the first round after a restart has no reading.
class Agreement {
 public:
  // Samples the job of a round whose longest contribution has so many steps.
  std::optional<Reading> next(const Settings& settings, const Layout& layout, const MergeJob& job, double steps);
  // Takes the same sample of the global weights and of the mean pseudo-gradient in every round, and that round's inner steps.
  std::optional<Reading> next(std::span<const float> theta, std::span<const float> pseudo_gradient, double steps);

 private:
  std::vector<float> earlier_;
  unsigned undone_rounds_ = 0;  // in a row
  double least_way_ = 0.0;      // the shortest way of those rounds
};

}  // namespace diloco::rule
