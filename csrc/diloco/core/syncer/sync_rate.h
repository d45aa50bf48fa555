// Measures how long merges take and how often fragments are really synced, and says when merges or links cannot keep up with sync_every. It
// owns these measurements, and calls no component.
#pragma once

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class SyncRate : Component {
 public:
  explicit SyncRate(const Component& base) : Component(base) {}

  Seconds merge_s_per_sync() const;
  // The same, extrapolated to the fragments that have not been merged yet. It is 0 until two thirds of the work have been timed.
  Seconds expected_merge_s_per_sync() const;
  void time_merge(const Round& round);
  LogLevel pace_level() const;
  void say_pace(double gap, Seconds round_s);
  TimePoint merged_at() const { return merged_at_; }
  double effective_sync_every() const { return due_gap_.value_or(settings().sync_every); }

 private:
  TimePoint merged_at_ = 0.0;    // when the last merge ended
  std::size_t slow_merges_ = 0;  // in a row, after which one sync of the model took longer than sync_every steps
  Ema due_gap_{0.2};             // clocks between two rounds of a fragment
  std::size_t long_gaps_ = 0;    // in a row
  bool slow_warned_ = false;     // syncs have become rarer than sync_every asks for
};

}  // namespace diloco::syncer_core
