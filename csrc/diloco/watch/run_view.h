// What the dashboard and `diloco status --watch` show: the present state of a run, and its history since the first sample. The history
// gets coarser as it grows, so its size is bounded. It has no clock of its own, and belongs to one thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "diloco/watch/curves.h"
#include "diloco/watch/notes.h"
#include "diloco/watch/rates.h"
#include "diloco/watch/run_state.h"

namespace diloco::watch {

// One second, or up to 15 s with hundreds of learners: making a status takes time of the syncer's I/O thread.
Seconds pause_between_statuses(std::size_t status_bytes);

class RunView {
 public:
  static constexpr std::size_t kMostPoints = 600, kMostLearners = 64, kMostChanges = 100;

  // Takes the answers of all shards at `now`, in seconds of a monotonic clock, and returns the view as JSON text.
  std::string update(const std::vector<ShardAnswer>& answers, TimePoint now, const std::vector<SnapshotFolder>& snapshots = {});
  // Before the first update: goes on from the history in an earlier view. If the text is none, it throws and changes nothing.
  void resume(const std::string& view);
  const Curves& curves() const { return curves_; }

 private:
  struct Point {
    Seconds at = 0.0;  // since the first sample
    Rates::Recent recent;
    std::optional<double> loss, loss_min, loss_max, effective_sync_every;
    ShardCounters sums;  // those of Rates, since the first sample
    std::uint64_t tokens = 0;
    double loss_sum = 0.0, losses = 0.0;  // of all samples since the point before

    void absorb(const Point& earlier) { loss_sum += earlier.loss_sum, losses += earlier.losses; }
  };
  struct Track {
    LearnerRow row;
    std::deque<std::pair<Seconds, LearnerState>> changes;
  };

  Point measure(const RunState& run, Seconds at);
  void remember(Point point);
  void follow_learners(const RunState& run, Seconds at);
  void follow_plan(double share, Seconds at);
  std::optional<Seconds> left_s(const RunState& run) const;
  std::vector<const Track*> shown_learners() const;
  std::string json_text(const RunState& run) const;

  std::optional<TimePoint> began_;
  Point resumed_;  // the last one of an earlier view, which times and counts are added to
  Rates rates_;
  LearnerDifferences differences_;
  Curves curves_;
  std::vector<Point> history_;  // the last point is the present one
  Seconds spacing_ = 0.0;       // between the other points, at least
  std::map<std::string, Track> tracks_;
  std::deque<std::pair<Seconds, double>> plan_shares_;  // the last values of share_of_plan, each with the time when it came
};

}  // namespace diloco::watch
