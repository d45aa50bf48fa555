// Keeps a flow below a number of bytes a second, without a clock: the owner passes `now`. A bucket of kAtOnceS worth of bytes,
// kept as the time at which the line would have carried all that has passed. One piece passes whatever its size, and those
// after it wait for it.
#pragma once

#include <algorithm>
#include <cstdint>

#include "diloco/base/types.h"

namespace diloco {

class TokenBucket {
 public:
  bool open(TimePoint now) const { return now >= opens_at(); }
  TimePoint opens_at() const { return carried_at_ - kAtOnceS; }
  // bytes_per_s = 0: no bound.
  void pass(std::uint64_t bytes, std::uint64_t bytes_per_s, TimePoint now) {
    if (bytes_per_s == 0) return;
    carried_at_ = std::max(carried_at_, now) + static_cast<double>(bytes) / static_cast<double>(bytes_per_s);
  }

 private:
  static constexpr Seconds kAtOnceS = 0.02;
  TimePoint carried_at_ = 0.0;
};

}  // namespace diloco
