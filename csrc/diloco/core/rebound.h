// Measures how fast the learners move a tensor back along its last outer steps.
//
// The preset's gains suit tensors that the learners change only a little between two rounds. If they bring one to the
// bottom of its valley, such a gain throws it up the other side, and the swing grows until the inner optimizer runs at its full speed.
#pragma once

#include <cstddef>
#include <map>
#include <optional>
#include <span>
#include <vector>

#include "diloco/merge/merge.h"

namespace diloco {

// Owns a sample of some tensors of one fragment, as they were before the last outer steps.
class Rebound {
 public:
  // How far a learner can move a weight in a round, at its longest stride so far and at the peak of its schedule. The present stride
  // would not do, because it can be far below that of the round's steps.
  struct Reach {
    double so_far = 0.0, peak = 0.0;
    double steps = 0.0;  // of the round
  };
  // Takes a round in which a member has weight. Returns one of these segments that keeps overshooting, if there is one.
  std::optional<std::size_t> next(const MergeJob& job, std::span<const std::size_t> segments, const Reach& reach);
  // Forgets the speeds so far, because the gain has changed.
  void begin_again();

 private:
  struct Tensor {
    std::vector<float> before;
    double speed = 0.0;     // a moving average, as a share of the reach
    double own_rate = 1.0;  // The strides are those of the median weight, and this tensor has moved so many times as fast.
  };
  std::map<std::size_t, Tensor> tensors_;  // by segment
};

}  // namespace diloco
