// Measures how fast the learners move a matrix back along its last outer steps.
//
// The gain of the isotropic merge suits matrices that the learners change only a little between two rounds. If they bring one to the
// bottom of its valley, that gain throws it up the other side, and the swing grows until the inner optimizer runs at its full speed.
#pragma once

#include <cstddef>
#include <map>
#include <optional>
#include <vector>

#include "diloco/merge/merge.h"

namespace diloco {

// Owns a sample of each matrix of one fragment, as it was before the last outer steps.
class Rebound {
 public:
  // How far a learner can move a weight in a round, at its present stride and at the peak of its schedule.
  struct Reach {
    double present = 0.0, peak = 0.0;
  };
  // Takes a round in which a member has weight. Returns the segment of a matrix that keeps overshooting, if there is one.
  // Tables are left out, because they have a gain of their own.
  std::optional<std::size_t> next(const MergeJob& job, const Reach& reach);
  // Forgets the speeds so far, because the gain has changed.
  void begin_again();

 private:
  struct Matrix {
    std::vector<float> before;
    double speed = 0.0;     // a moving average, as a share of the reach
    double own_rate = 1.0;  // The strides are those of the median weight, and this matrix has moved so many times as fast.
  };
  std::map<std::size_t, Matrix> matrices_;  // by segment
};

}  // namespace diloco
