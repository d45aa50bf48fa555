#include "diloco/core/peak_stride.h"

namespace diloco {
namespace {

constexpr double kClearRise = 1.001;

}  // namespace

void PeakStride::observe(const Strides& strides, Clock clock, double steps) {
  announced_ = std::max(announced_, strides.announced_peak);
  if (strides.reported > 0.0 || announced_ == 0.0) longest_ = std::max(longest_, strides.present());
  if (strides.reported > kClearRise * reported_) {
    if (reported_ > 0.0) rose_at_ = clock;
    reported_ = strides.reported;
  }
  // After the early phase a learner reports its stride once per sync, so not every round shows the rise.
  rises_ = rose_at_ && static_cast<double>(clock) < static_cast<double>(*rose_at_) + 2.0 * steps;
}

bool PeakStride::is_known() const { return !rises_ || kClearRise * announced_ >= reported_; }

bool PeakStride::has_long_warm_up() const {
  constexpr Clock kLongestOfShortRun = 8;
  return rose_at_ > kLongestOfShortRun;
}

}  // namespace diloco
