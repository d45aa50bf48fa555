// Notices learning rates that stay far apart, which means that their learners follow different schedules.
#pragma once

#include <algorithm>

namespace diloco {

class RateMismatch {
 public:
  // Takes the next pair of learning rates, where 0 means not known. Returns true once for each mismatch that lasts.
  bool observe(double own, double other) {
    constexpr double kFactor = 4.0;
    constexpr double kOfPeak = 0.1;    // At the end of a decay, tiny learning rates can differ by a large ratio without harm.
    constexpr unsigned kLasting = 10;  // During a warm-up, learners that started together differ briefly.
    own_peak_ = std::max(own_peak_, own);
    const auto [low, high] = std::minmax(own, other);
    in_a_row_ = low > 0.0 && high > kFactor * low && high > kOfPeak * own_peak_ ? in_a_row_ + 1 : 0;
    return in_a_row_ == kLasting;
  }

 private:
  double own_peak_ = 0.0;
  unsigned in_a_row_ = 0;
};

}  // namespace diloco
