// What the dashboard draws against tokens: the metrics that scripts report, marks for what happened to the run, and the snapshots with
// their nearest metrics. It follows the weights that the run has now, and forgets what the run has abandoned. Its size is bounded.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/watch/run_state.h"

namespace diloco::watch {

struct SnapshotFolder {
  std::string id;
  std::string path;  // It is relative to the run's directory.
  std::uint64_t tokens = 0;
  bool set_aside = false;
};

class Curves {
 public:
  static constexpr std::size_t kMostPoints = 300, kMostMarks = 200;

  void update(const RunState& run, const std::vector<SnapshotFolder>& folders);
  FigureReport newest() const;  // It has the last value of each name among those that the run has reached.
  std::string json_text() const;
  // Before the first update, it goes on from the json_text() of a run that had so many tokens. It throws if the text is none.
  void resume(const std::string& text, std::uint64_t tokens);

 private:
  using Curve = std::map<std::uint64_t, std::optional<double>>;
  struct Event {
    std::string kind;
    std::uint64_t tokens = 0;
    std::uint64_t until = 0;  // This is the last of several refusals, or how far the run had come before it went back.
    std::string learner = {}, cause = {};
    bool operator==(const Event&) const = default;
  };
  struct Kept {
    SnapshotFolder folder;
    std::map<std::string, Metric> nearest = {};
    std::optional<std::uint64_t> forked_at = {};  // An abandoned one shares the run's past up to these tokens.
  };
  // A syncer starts with its stored tokens. Only its first merge shows whether learners have brought the later weights back.
  struct Restart {
    std::uint64_t before = 0;
    std::optional<std::uint64_t> stored = {};
  };

  bool follow(Restart& restart, const RunState& run);
  void go_back(const RunState& run, std::uint64_t before);
  void abandon_beyond(std::uint64_t tokens);
  void mark(const Event& event);
  void mark_refusal(const std::string& learner, std::uint64_t tokens, const std::string& cause);
  void take_metrics(const std::vector<Metric>& metrics);
  void drop_replaced(const std::vector<Metric>& metrics);
  void take_snapshots(const std::vector<SnapshotFolder>& folders);
  void find_nearest(Kept& snapshot) const;
  static void thin(Curve& curve);

  std::map<std::string, Curve> curves_;
  std::vector<Metric> taken_;  // in the last update
  std::vector<Event> marks_;
  std::vector<Kept> snapshots_;
  std::optional<Restart> restart_;
  std::uint64_t tokens_ = 0;
};

}  // namespace diloco::watch
