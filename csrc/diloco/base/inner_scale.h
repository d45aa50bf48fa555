// How a learner changes its inner optimizer's settings for the time of one update, so that the step suits the number of learners.
#pragma once

#include <cstddef>

namespace diloco {

// The default leaves the optimizer alone.
struct InnerScale {
  static constexpr double kMost = 1000.0;  // of the rate and of the momentum's power

  double rate = 1.0;            // the factor on the learning rate
  double momentum_power = 1.0;  // The momentum is beta1 to this power.
  double variance_power = 1.0;  // Adam's beta2 is raised to this power, which is at most 1.

  bool is_valid() const {
    return rate > 0.0 && rate <= kMost && momentum_power > 0.0 && momentum_power <= kMost && variance_power > 0.0 && variance_power <= 1.0;
  }
  bool operator==(const InnerScale&) const = default;
};

// The longest text in which a shard's rule leaves its state with the learners.
constexpr std::size_t kMaxRuleStateBytes = 4096;

}  // namespace diloco
