// Finds the top of the inner optimizers' schedule. The extrapolation must neither undo a decay nor hurry through a warm-up.
#pragma once

#include <algorithm>
#include <optional>

#include "diloco/fragment/schedule.h"

namespace diloco {

// The weighted means of a round's members. A stride that is not known is 0.
struct Strides {
  double reported = 0.0, announced_peak = 0.0;
  double measured = 0.0;  // from their updates

  double present() const { return reported > 0.0 ? reported : measured; }
};

class PeakStride {
 public:
  // Takes a round of so many steps.
  void observe(const Strides& strides, Clock clock, double steps);
  double value() const { return std::max(longest_, announced_); }
  // Whether no optimizer has told its stride.
  bool is_measured() const { return reported_ == 0.0 && announced_ == 0.0; }
  // False during a warm-up whose end no scheduler has announced.
  bool is_known() const;
  // Whether the warm-up has lasted too long for a short run.
  bool has_long_warm_up() const;

 private:
  double longest_ = 0.0, announced_ = 0.0;
  double reported_ = 0.0;  // at the last rise
  std::optional<Clock> rose_at_;
  bool rises_ = false;
};

}  // namespace diloco
