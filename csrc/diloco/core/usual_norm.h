// What contributions to one fragment are like, and whether one is out of all proportion to them.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <limits>

namespace diloco {

class UsualNorm {
 public:
  // One was merged. Those that changed nothing say nothing.
  void merged(double norm, std::uint64_t steps) {
    if (norm <= 0.0) return;
    norms_[count_ % kKept] = norm;
    steps_[count_ % kKept] = static_cast<double>(steps);
    ++count_;
  }
  // The largest norm that a contribution of so many steps may have: `ratio` times the median, and more in proportion if it has
  // more steps than the median. Fewer steps do not lower it, because norms grow more slowly than steps do. Infinity for
  // ratio 0, and before there is enough to compare with.
  double most(double ratio, std::uint64_t steps) const {
    if (ratio <= 0.0 || count_ < kLeast) return std::numeric_limits<double>::infinity();
    return ratio * median(norms_) * std::max(1.0, static_cast<double>(steps) / median(steps_));
  }

 private:
  static constexpr std::size_t kKept = 32, kLeast = 8;
  double median(std::array<double, kKept> values) const {
    const auto n = static_cast<std::ptrdiff_t>(std::min(count_, kKept));
    std::nth_element(values.begin(), values.begin() + n / 2, values.begin() + n);
    return values[static_cast<std::size_t>(n / 2)];
  }
  std::array<double, kKept> norms_{}, steps_{};
  std::size_t count_ = 0;
};

}  // namespace diloco
