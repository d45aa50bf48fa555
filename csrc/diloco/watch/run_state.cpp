#include "diloco/watch/run_state.h"

#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <limits>
#include <nlohmann/json.hpp>
#include <utility>

#include "diloco/watch/joined_status.h"
#include "diloco/watch/notes.h"
#include "diloco/wire/lease_messages.h"

namespace diloco::watch {
namespace {

using nlohmann::json;

constexpr const char* kNoStatus = "an answer is not the status of a diloco syncer";

LearnerState state_of(const json& row) {
  if (row.at("state") == "gone") return row.value("finished", false) ? LearnerState::kFinished : LearnerState::kGone;
  if (row.at("step") == 0) return LearnerState::kStarting;
  if (row.at("state") == "stalled" && !row.value("evaluating", false)) {
    if (row.value("finished", false)) return LearnerState::kFinished;
    return row.at("step") == 1 ? LearnerState::kStarting : LearnerState::kStalled;  // Only the second step shows the pace.
  }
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
  learner.script = row.value("script", std::map<std::string, std::string>());
  return learner;
}

// The plans of learners that have left may be outdated, so they count only if nobody else is there.
double planned(const json& status, const std::string& what) {
  const json rows = status.value("learners", json::array());
  const auto is_gone = [](const json& row) { return row.at("state") == "gone"; };
  const bool all_are_gone = std::ranges::all_of(rows, is_gone);
  double most = 0.0;
  for (const json& row : rows) {
    std::string text = row.value("script", json::object()).value("planned " + what, "");
    std::erase(text, ',');
    double amount = 0.0;
    std::from_chars(text.data(), text.data() + text.size(), amount);
    if (all_are_gone || !is_gone(row)) most = std::max(most, amount);
  }
  return most;
}

double merged_share_of_plan(const json& status) {
  const double steps = planned(status, "steps"), total = steps > 0.0 ? steps : planned(status, "samples");
  std::vector<double> edges;
  for (const json& dataset : status.value("data", json::array())) {
    if ((dataset.value("size", std::uint64_t{0}) == kStepNumbers) == (steps > 0.0)) edges = dataset.value("read", std::vector<double>());
  }
  if (total == 0.0) return 0.0;
  double read = 0.0;
  for (std::size_t i = 1; i < edges.size(); i += 2) read += edges[i] - edges[i - 1];
  return read / total;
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

std::set<std::string> choices_in(std::string_view text) {
  std::set<std::string> values;
  for (auto end = text.find(kBetweenChoices); end != std::string_view::npos; end = text.find(kBetweenChoices)) {
    values.emplace(text.substr(0, end));
    text.remove_prefix(end + kBetweenChoices.size());
  }
  values.emplace(text);
  return values;
}

std::vector<Metric> recent_metrics(const json& by_name) {
  std::vector<Metric> metrics;
  for (const auto& [name, metric] : by_name.items()) {
    for (const json& point : metric.at("recent")) {
      metrics.push_back({name, point.at(0), point.at(1).is_null() ? std::nullopt : std::optional(point.at(1).get<double>())});
    }
  }
  return metrics;
}

// From the status of one shard or of a whole run. What concerns single shards is left empty.
RunState run_of(const json& status) {
  const json &settings = status.at("settings"), &timings = status.at("timings");
  RunState run;
  run.run_id = settings.at("run_id");
  run.waiting = status.at("waiting");
  run.lockstep = status.at("mode") == "lockstep";
  run.ended = status.at("ended");
  run.tokens = status.at("run_tokens");
  run.rounds_merged = status.at("rounds_merged");
  run.budget = std::stoull(settings.at("max_tokens").get<std::string>());
  run.sync_every = std::stoull(settings.at("sync_every").get<std::string>());
  run.effective_sync_every = status.at("effective").at("sync_every");
  for (const auto& [name, value] : status.value("fitted", std::map<std::string, std::string>())) run.fitted[name] = choices_in(value);
  run.step_s = timings.at("step_s");
  run.round_s = timings.at("round_s");
  run.merge_s_per_sync = timings.value("merge_s_per_sync", 0.0);
  for (const json& round : status.at("rounds")) {
    if (round.at("waiting_for").empty() || round.at("age_s") <= run.oldest_round.age_s) continue;
    run.oldest_round = {round.at("age_s"), round.at("waiting_for")};
  }
  for (const json& row : status.at("learners")) run.learners[row.at("id")] = learner_of(row);
  run.data_notes = data_notes(status.value("data", json::array()).dump());
  run.unit = status.value("unit", "");
  run.share_of_plan = merged_share_of_plan(status);
  run.began_from = status.value(json::json_pointer("/snapshot/began_from"), "");
  run.metrics = recent_metrics(status.value("figures", json::object()));
  run.last_refused = status.value("last_refused", run.last_refused);
  return run;
}

// The answers that belong to the same run as the first.
class Admitted {
 public:
  // Returns why the answer is left out, or "". Throws if it is no status.
  std::string add(json status) {
    const std::string run_id = run_of(status).run_id;
    const ShardCounters counters = counters_of(status);
    const std::uint32_t index = status.at("shard").at(0), count = status.at("shard").at(1);
    if (statuses_.empty()) {
      run_id_ = run_id;
      count_ = count;
    }
    if (run_id != run_id_) return fmt::format("shard {} has run_id '{}', expected '{}'", index, run_id, run_id_);
    if (count != count_) return fmt::format("a syncer is shard {} of {}, expected one of {}", index, count, count_);
    if (!counters_.emplace(index, counters).second) return fmt::format("shard {} answers twice", index);
    statuses_[index] = std::move(status);
    return "";
  }

  RunState joined() && {
    if (statuses_.empty()) return {};
    json answers = json::array();
    for (auto& [index, status] : statuses_)
      answers.push_back({{"index", index}, {"address", ""}, {"error", ""}, {"status", std::move(status)}});
    RunState run = run_of(joined_status(answers));
    run.shard_count = count_;
    run.shards = std::move(counters_);
    return run;
  }

 private:
  std::string run_id_;
  std::uint32_t count_ = 0;
  std::map<std::uint32_t, json> statuses_;
  std::map<std::uint32_t, ShardCounters> counters_;
};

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
  Admitted admitted;
  std::vector<std::string> errors;
  for (const ShardAnswer& answer : answers) {
    try {
      std::string why = answer.status.empty() ? answer.error : admitted.add(json::parse(answer.status));
      if (!why.empty()) errors.push_back(std::move(why));
    } catch (const std::exception&) {
      errors.emplace_back(kNoStatus);
    }
  }
  RunState run;
  try {
    run = std::move(admitted).joined();
  } catch (const json::exception&) {  // in a key that the dashboard does not show
    errors.emplace_back(kNoStatus);
  }
  run.errors = std::move(errors);
  return run;
}

std::string joined_status_text(const std::string& answers) { return joined_status(json::parse(answers)).dump(); }

double share_of_plan(const std::string& status) { return merged_share_of_plan(json::parse(status)); }

}  // namespace diloco::watch
