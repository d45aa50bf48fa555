#include "diloco/watch/prometheus.h"

#include <fmt/format.h>

#include <array>
#include <nlohmann/json.hpp>
#include <string_view>

#include "diloco/base/version.h"

namespace diloco::watch {
namespace {

using nlohmann::json;

// A name that ends in _total is a counter, and every other one a gauge.
struct StatusMetric {
  const char* name;
  const char* where;  // JSON pointer into the status, or into a learner's row
  const char* help;
};

constexpr auto kOfShard = std::to_array<StatusMetric>({
    {"uptime_seconds", "/uptime_s", "Time since this syncer process started."},
    {"syncer_epoch", "/epoch", "The syncer epoch, which rises with every restart."},
    {"run_tokens", "/run_tokens", "Tokens that the whole run has trained on. Every shard reports all of them."},
    {"budget_tokens", "/settings/max_tokens", "The setting max_tokens, or 0 without a budget."},
    {"ended", "/ended", "1 if the token budget is spent."},
    {"paused", "/paused", "1 if merging is paused by diloco ctl."},
    {"min_quorum", "/quorum", "The setting min_quorum."},
    {"rounds_total", "/rounds_merged", "Merged rounds."},
    {"complete_rounds_total", "/completeness/complete_rounds", "Merged rounds with a contribution of every expected learner."},
    {"contributions_total", "/completeness/contributions", "Merged contributions."},
    {"expected_contributions_total", "/completeness/expected", "Contributions that the merged rounds would have had if complete."},
    {"sync_every_steps", "/settings/sync_every", "The setting sync_every."},
    {"effective_sync_every_steps", "/effective/sync_every", "Measured steps between two rounds of a fragment."},
    {"step_seconds", "/timings/step_s", "Duration of a step of the slowest learner in the fastest quorum."},
    {"round_seconds", "/timings/round_s", "Moving average of the time from opening a round to publishing its version."},
    {"merge_seconds_per_sync", "/timings/merge_s_per_sync", "Time to merge each fragment of this shard once."},
    {"received_bytes_total", "/bytes/in", "Bytes received on the syncer's port."},
    {"sent_bytes_total", "/bytes/out", "Bytes sent on the syncer's port."},
    {"payload_bytes", "/memory/payload_bytes", "Memory that contributions take."},
    {"payload_limit_bytes", "/memory/payload_limit_bytes", "Memory that contributions may take."},
    {"resident_bytes", "/memory/rss_bytes", "Resident memory of the process."},
    {"storage_failures_total", "/storage/failures", "Failed writes to the state directory."},
});

constexpr auto kOfLearner = std::to_array<StatusMetric>({
    {"learner_steps_total", "/step", "Steps of the learner's present incarnation."},
    {"learner_tokens_total", "/tokens", "Tokens of the learner's present incarnation."},
    {"learner_incarnations_total", "/lives", "Processes that have joined under this learner id."},
    {"learner_outliers_total", "/outliers", "Times that the learner was named as an outlier."},
    {"learner_finished", "/finished", "1 if the learner has begun to deliver its last work and leave."},
    {"learner_step_seconds", "/step_s", "Moving average of the duration of a step."},
    {"learner_last_contact_seconds", "/last_contact_s", "Time since the learner's last message."},
    {"learner_in_rounds_ratio", "/in_rounds", "Moving average of the share of rounds with a contribution of the learner."},
    {"learner_upload_seconds_per_sync", "/upload_s_per_sync", "Time to upload each fragment of this shard once."},
    {"learner_download_seconds_per_sync", "/download_s_per_sync", "Time to download each fragment of this shard once."},
});

std::string label(std::string_view name, std::string_view value) {
  std::string text = fmt::format("{}=\"", name);
  for (const char c : value) {
    if (c == '\\' || c == '"' || c == '\n') text += '\\';
    text += c == '\n' ? 'n' : c;
  }
  return text + '"';
}

json value_at(const json& object, const char* where) {
  const json::json_pointer pointer(where);
  return object.contains(pointer) ? object.at(pointer) : json();
}

class Exposition {
 public:
  explicit Exposition(const json& shard) : shard_(label("shard", shard.dump())) {}

  void family(std::string_view name, std::string_view help) {
    name_ = fmt::format("diloco_{}", name);
    text_ += fmt::format("# HELP {0} {1}\n# TYPE {0} {2}\n", name_, help, name.ends_with("_total") ? "counter" : "gauge");
  }
  // Of the last family. A null is left out, and a string is a number as text.
  void sample(const json& value, const std::string& labels = "") {
    if (value.is_null()) return;
    const std::string number = value.is_string() ? value.get<std::string>() : value.is_boolean() ? (value ? "1" : "0") : value.dump();
    text_ += fmt::format("{}{{{}{}{}}} {}\n", name_, shard_, labels.empty() ? "" : ",", labels, number);
  }
  const std::string& text() const { return text_; }

 private:
  std::string shard_, name_, text_;
};

void add_learner_metrics(Exposition& out, const json& learners) {
  const auto each = [&](std::string_view name, std::string_view help, const auto& value_of) {
    out.family(name, help);
    for (const json& row : learners) out.sample(value_of(row), label("learner", row.at("id").get<std::string>()));
  };
  each("learner_connected", "1 if the learner is connected.", [](const json& row) { return row.at("state") != "gone"; });
  each("learner_stalled", "1 if the learner is connected and makes no steps.",
       [](const json& row) { return row.at("state") == "stalled"; });
  each("learner_loss", "The loss that a connected learner reported last, or NaN if that was not finite.", [](const json& row) {
    if (row.at("state") == "gone") return json();
    return row.at("loss_finite") ? row.at("loss") : json("NaN");
  });
  for (const StatusMetric& metric : kOfLearner)
    each(metric.name, metric.help, [&](const json& row) { return value_at(row, metric.where); });
}

void add_reported(Exposition& out, const json& metrics) {
  out.family("figure", "The newest value that a script has reported under this name, or NaN if that was not finite.");
  for (const auto& [name, one] : metrics.items()) out.sample(one.at("value").is_null() ? "NaN" : one.at("value"), label("name", name));
  out.family("figure_tokens", "Tokens that the run had trained on at that value.");
  for (const auto& [name, one] : metrics.items()) out.sample(one.at("tokens"), label("name", name));
}

}  // namespace

std::string prometheus_text(const std::string& status_json) {
  const json status = json::parse(status_json);
  Exposition out(status.at("shard").at(0));
  out.family("info", "Always 1. The labels describe this syncer.");
  out.sample(1, fmt::format("{},{},{}", label("shards", status.at("shard").at(1).dump()),
                            label("run_id", status.at("settings").at("run_id").get<std::string>()), label("version", kVersion)));
  for (const StatusMetric& metric : kOfShard) {
    out.family(metric.name, metric.help);
    out.sample(value_at(status, metric.where));
  }
  out.family("open_rounds", "Rounds that are collecting, merging or being stored.");
  out.sample(status.at("rounds").size());
  out.family("refused_contributions_total", "Contributions that the syncer has rejected.");
  for (const auto& [cause, count] : status.at("refused").items()) out.sample(count, label("cause", cause));
  out.family("merged_fragment_tokens_total", "Merged tokens, counted once for each fragment.");
  out.sample(status.at("ledger").at("merged"));
  out.family("discarded_fragment_tokens_total", "Tokens that will never be merged, counted once for each fragment.");
  for (const auto& [reason, tokens] : status.at("ledger").at("discarded").items()) out.sample(tokens, label("reason", reason));
  add_learner_metrics(out, status.at("learners"));
  add_reported(out, status.at("figures"));
  return out.text();
}

}  // namespace diloco::watch
