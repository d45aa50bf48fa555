// A whole run at one moment, as the dashboard needs it: its joined status (joined_status.h), and the counters of each syncer shard.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "diloco/base/types.h"
#include "diloco/wire/figure_messages.h"

namespace diloco::watch {

struct ShardAnswer {
  std::string status;  // JSON text, or "" if the shard did not answer
  std::string error;   // why it did not, with its address
};

// From the best to the worst. A late learner trains, and most rounds close without it.
enum class LearnerState { kTraining, kLate, kOutlier, kStarting, kStalled, kFinished, kGone, kUnknown };
const char* state_name(LearnerState state);

struct LearnerRow {
  std::string id;
  LearnerState state = LearnerState::kUnknown;
  std::uint64_t step = 0;
  double tokens_per_s = 0.0;
  std::optional<double> in_rounds;  // the share of recent rounds with its contribution
  Seconds step_s = 0.0, last_contact_s = 0.0;
  Seconds upload_s = 0.0, download_s = 0.0;  // what one sync of the whole model takes on its link
  std::optional<double> loss;                // NaN if it is not finite
  std::map<std::string, std::string> script;

  bool trains() const { return state <= LearnerState::kOutlier; }
  Seconds link_s() const { return upload_s > download_s ? upload_s : download_s; }
};

// They count from the start of the shard's process, except for `run_tokens`.
struct ShardCounters {
  Seconds uptime_s = 0.0;
  std::uint64_t epoch = 0, run_tokens = 0, bytes_in = 0, bytes_out = 0;
  std::uint64_t rounds = 0, incomplete_rounds = 0, expected = 0, contributions = 0;
};

struct WaitingRound {
  Seconds age_s = 0.0;
  std::vector<std::string> learners;
};

// Times are those of the slowest shard.
struct RunState {
  std::string run_id, waiting;
  std::uint32_t shard_count = 0;                  // 0 if no shard answered
  std::map<std::uint32_t, ShardCounters> shards;  // those that answered, by index
  std::vector<std::string> errors;                // why answers are missing or left out
  std::string unit;                               // of the counts of tokens, if it is known
  bool lockstep = false, ended = false;
  std::uint64_t tokens = 0, rounds_merged = 0, budget = 0, sync_every = 0;
  double effective_sync_every = 0.0, share_of_plan = 0.0;
  std::map<std::string, std::set<std::string>> fitted;  // by setting, the values that the shards have chosen
  Seconds step_s = 0.0, round_s = 0.0, merge_s_per_sync = 0.0;
  WaitingRound oldest_round;                   // of those that wait for a learner
  std::map<std::string, LearnerRow> learners;  // by id
  std::vector<std::string> data_notes;
  std::string began_from;       // the id of a snapshot, or ""
  std::vector<Metric> metrics;  // the recent ones
  // By learner, the run's tokens at its last refusal and the cause.
  std::map<std::string, std::pair<std::uint64_t, std::string>> last_refused;

  Seconds sync_interval_s() const { return effective_sync_every * step_s; }
};

// The answers may be in any order. One that is no status, or of another run than the first, is left out and named in `errors`.
RunState join_shards(const std::vector<ShardAnswer>& answers);
// joined_status() from and to JSON text, for other layers.
std::string joined_status_text(const std::string& answers);
// Returns how much of what the scripts plan to train on is merged, or 0 if they have not told a plan.
double share_of_plan(const std::string& status);

}  // namespace diloco::watch
