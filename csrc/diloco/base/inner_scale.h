// How a learner changes its inner optimizer's settings for the time of one update, so that the step suits the number of learners.
#pragma once

#include <cstddef>

namespace diloco {

// The default leaves the optimizer alone.
struct InnerScale {
  static constexpr double kMost = 1000.0;  // of the rate, the momentum's power and the room

  double rate = 1.0;            // the factor on the learning rate
  double momentum_power = 1.0;  // The momentum is beta1 to this power.
  double variance_power = 1.0;  // Adam's beta2 is raised to this power, which is at most 1.
  // How many times the median weight's step fits into the trust region. It bounds the factor of a group with a higher rate.
  double room = 1.0;

  bool is_valid() const {
    const auto is_within = [](double value, double most) { return value > 0.0 && value <= most; };
    return is_within(rate, kMost) && is_within(momentum_power, kMost) && is_within(variance_power, 1.0) && is_within(room, kMost);
  }
  bool operator==(const InnerScale&) const = default;
};

// The longest text in which a shard's rule leaves its state with the learners.
constexpr std::size_t kMaxRuleStateBytes = 4096;

}  // namespace diloco
