// Measures whether the learners' common update continues from one round of a fragment to the next, or turns back.
//
// Successive updates resemble each other even on pure noise, by an amount that depends on the inner momentum, the interval and the codec.
// The learners' deviations from their mean show that amount, so they serve as the baseline. They also show how much of the mean
// is signal. A strong signal that turns as fast as noise does is a swing across a valley.
#pragma once

#include <cstddef>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "diloco/merge/merge.h"

namespace diloco {

// Owns a small sample of each recent member's last pseudo-gradient on one fragment.
class Agreement {
 public:
  // Takes the members of a round, and looks only at these segments, which must be the same in every call.
  // The result lies in [-1, 1]. It is 0 for noise, and negative if the mean turns back. There is none unless two members were seen before.
  std::optional<double> next(const MergeJob& job, std::span<const std::size_t> segments);

 private:
  struct Sample {
    std::vector<float> values;
    unsigned rounds_ago = 0;
  };
  std::map<std::string, Sample> last_;  // by learner
};

}  // namespace diloco
