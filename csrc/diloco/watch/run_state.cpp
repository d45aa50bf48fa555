#include "diloco/watch/run_state.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <nlohmann/json.hpp>
#include <tuple>
#include <utility>

namespace diloco::watch {
namespace {

using nlohmann::json;

// Keys that are read with a default are missing in the status of an older syncer.
LearnerState state_of(const json& row) {
  if (row.at("state") == "gone") return row.value("finished", false) ? LearnerState::kFinished : LearnerState::kGone;
  if (row.at("step") == 0) return LearnerState::kStarting;
  if (row.at("state") == "stalled") return row.value("finished", false) ? LearnerState::kFinished : LearnerState::kStalled;
  if (row.value("suspect", false)) return LearnerState::kOutlier;
  return row.value("in_rounds", 1.0) < 0.5 ? LearnerState::kLate : LearnerState::kTraining;
}

LearnerRow learner_of(const json& row) {
  LearnerRow learner;
  learner.id = row.at("id");
  learner.state = state_of(row);
  learner.step = row.at("step");
  learner.tokens_per_s = learner.trains() ? row.at("tokens_per_s").get<double>() : 0.0;
  if (row.contains("in_rounds")) learner.in_rounds = row.at("in_rounds").get<double>();
  learner.step_s = row.at("step_s");
  learner.last_contact_s = row.at("last_contact_s");
  learner.upload_s = row.value("upload_s_per_sync", 0.0);
  learner.download_s = row.value("download_s_per_sync", 0.0);
  if (row.value("loss", json()).is_number()) learner.loss = row.at("loss").get<double>();
  if (!row.value("loss_finite", true)) learner.loss = std::numeric_limits<double>::quiet_NaN();
  return learner;
}

ShardCounters counters_of(const json& status) {
  const json completeness = status.value("completeness", json::object());
  ShardCounters counters;
  counters.uptime_s = status.at("uptime_s");
  counters.epoch = status.at("epoch");
  counters.run_tokens = status.at("run_tokens");
  counters.bytes_in = status.at("bytes").at("in");
  counters.bytes_out = status.at("bytes").at("out");
  counters.rounds = status.at("rounds_merged");
  counters.incomplete_rounds = counters.rounds - completeness.value("complete_rounds", counters.rounds);
  counters.expected = completeness.value("expected", std::uint64_t{0});
  counters.contributions = completeness.value("contributions", std::uint64_t{0});
  return counters;
}

RunState one_shard(const json& status) {
  const json &settings = status.at("settings"), &timings = status.at("timings");
  RunState run;
  run.run_id = settings.at("run_id");
  run.waiting = status.at("waiting");
  run.shard_count = status.at("shard").at(1);
  run.shards[status.at("shard").at(0)] = counters_of(status);
  run.lockstep = status.at("mode") == "lockstep";
  run.ended = status.at("ended");
  run.tokens = status.at("run_tokens");
  run.budget = std::stoull(settings.at("max_tokens").get<std::string>());
  run.sync_every = std::stoull(settings.at("sync_every").get<std::string>());
  run.effective_sync_every = status.at("effective").at("sync_every");
  for (const auto& [name, value] : status.value("fitted", std::map<std::string, std::string>())) run.fitted[name] = {value};
  run.step_s = timings.at("step_s");
  run.round_s = timings.at("round_s");
  run.merge_s_per_sync = timings.value("merge_s_per_sync", 0.0);
  for (const json& round : status.at("rounds")) {
    if (round.at("waiting_for").empty() || round.at("age_s") <= run.oldest_round.age_s) continue;
    run.oldest_round = {round.at("age_s"), round.at("waiting_for")};
  }
  for (const json& row : status.at("learners")) run.learners[row.at("id")] = learner_of(row);
  return run;
}

// The row of the shard that sees the learner in the best state, with the transfers to all shards and its worst share of rounds.
LearnerRow joined(const LearnerRow& a, const LearnerRow& b) {
  LearnerRow row = std::tie(a.state, a.last_contact_s) <= std::tie(b.state, b.last_contact_s) ? a : b;
  row.upload_s = a.upload_s + b.upload_s;
  row.download_s = a.download_s + b.download_s;
  if (a.trains() && b.trains()) {
    row.state = std::max(a.state, b.state);
    row.in_rounds = a.in_rounds && b.in_rounds ? std::min(a.in_rounds, b.in_rounds) : std::max(a.in_rounds, b.in_rounds);
  }
  return row;
}

std::string why_foreign(const RunState& run, const RunState& shard) {
  const std::uint32_t index = shard.shards.begin()->first;
  if (shard.run_id != run.run_id) return fmt::format("shard {} has run_id '{}', expected '{}'", index, shard.run_id, run.run_id);
  if (shard.shard_count != run.shard_count) {
    return fmt::format("a syncer is shard {} of {}, expected one of {}", index, shard.shard_count, run.shard_count);
  }
  return run.shards.contains(index) ? fmt::format("shard {} answers twice", index) : "";
}

void add_shard(RunState& run, RunState shard) {
  if (run.waiting.empty() && !shard.waiting.empty()) {
    run.waiting = fmt::format("on shard {}, {}", shard.shards.begin()->first, shard.waiting);
  }
  run.shards.merge(shard.shards);
  for (auto& [name, values] : shard.fitted) run.fitted[name].merge(values);
  run.ended = run.ended && shard.ended;
  run.tokens = std::max(run.tokens, shard.tokens);
  run.effective_sync_every = std::max(run.effective_sync_every, shard.effective_sync_every);
  run.step_s = std::max(run.step_s, shard.step_s);
  run.round_s = std::max(run.round_s, shard.round_s);
  run.merge_s_per_sync = std::max(run.merge_s_per_sync, shard.merge_s_per_sync);
  if (shard.oldest_round.age_s > run.oldest_round.age_s) run.oldest_round = shard.oldest_round;
  for (const auto& [id, row] : shard.learners) {
    const auto [known, is_new] = run.learners.emplace(id, row);
    if (!is_new) known->second = joined(known->second, row);
  }
}

}  // namespace

const char* state_name(LearnerState state) {
  switch (state) {
    case LearnerState::kTraining:
      return "training";
    case LearnerState::kLate:
      return "late";
    case LearnerState::kOutlier:
      return "outlier";
    case LearnerState::kStarting:
      return "starting";
    case LearnerState::kStalled:
      return "stalled";
    case LearnerState::kFinished:
      return "finished";
    case LearnerState::kGone:
      return "gone";
    case LearnerState::kUnknown:
      break;
  }
  return "unknown";
}

RunState join_shards(const std::vector<ShardAnswer>& answers) {
  RunState run;
  std::vector<std::string> errors;
  for (const ShardAnswer& answer : answers) {
    if (answer.status.empty()) {
      errors.push_back(answer.error);
      continue;
    }
    RunState shard;
    try {
      shard = one_shard(json::parse(answer.status));
    } catch (const std::exception&) {
      errors.emplace_back("an answer is not the status of a diloco syncer");
      continue;
    }
    if (run.shards.empty()) {
      run = std::move(shard);
    } else if (std::string why = why_foreign(run, shard); !why.empty()) {
      errors.push_back(std::move(why));
    } else {
      add_shard(run, std::move(shard));
    }
  }
  run.errors = std::move(errors);
  return run;
}

}  // namespace diloco::watch
