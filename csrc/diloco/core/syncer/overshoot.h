// Warns when outer steps diverge: each one reverses the one before, and they do not shrink. It owns a sample of every tensor's last
// outer step, and calls no component.
#pragma once

#include <cstdint>
#include <map>
#include <vector>

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Overshoot : Component {
 public:
  explicit Overshoot(const Component& base) : Component(base) {}

  // Before `next` replaces the fragment's state.
  void watch(FragmentId p, const FragmentState& next);

 private:
  class Swing {
   public:
    // Takes the step between two versions of a tensor. Returns whether its steps have been diverging for some rounds.
    bool diverges(const float* before, const float* after, std::uint64_t numel);

   private:
    std::vector<float> step_;
    double squares_ = 0.0, first_squares_ = 0.0;  // of the last step, and of the one that was reversed first
    unsigned reversals_ = 0;                      // in a row
  };

  void warn(FragmentId p, std::size_t segment);

  std::map<FragmentId, std::vector<Swing>> swings_;  // by segment
  TimePoint quiet_until_ = 0.0;
};

}  // namespace diloco::syncer_core
