#include "diloco/core/syncer/metrics.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <set>

#include "diloco/core/admission.h"

namespace diloco::syncer_core {

void Metrics::on_report(const FrameEvent& frame) { send(frame.peer, MessageType::kCtlReply, nullptr, encode(answer(frame))); }

// A process that this syncer has not admitted may have measured the weights of another run, or abandoned ones.
CtlReply Metrics::answer(const FrameEvent& frame) {
  std::string why;
  const auto report = decode_figure_report(frame.payload, &why);
  if (!report) return {false, why};
  const LedgerEntry* entry = ledger_.entry_of(frame.header.incarnation);
  if (!entry || !may_be(frame.admitted_as, entry->learner)) {
    return {false, "only a learner that has joined this syncer may report metrics, with its own key"};
  }
  std::set<std::string> left_out;
  for (const Metric& metric : report->metrics) {
    if (!take(metric, frame.header.incarnation)) left_out.insert(metric.name);
  }
  if (left_out.empty()) return {true, ""};
  return {true, fmt::format("expected at most {} names in a run, got also {}; report fewer", kMostMetricNames,
                            name_list(std::vector(left_out.begin(), left_out.end())))};
}

// A process that only evaluates has a result of its own each time.
std::set<Incarnation> Metrics::training_beside(Incarnation reporter) const {
  std::set<Incarnation> others;
  if (ledger_.entry_of(reporter)->steps == 0) return others;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    if (incarnation != reporter && account.steps > 0) others.insert(incarnation);
  }
  return others;
}

// All learners run the same script, and so each reports every evaluation. Of their values, that of the latest weights is kept.
bool Metrics::take(const Metric& metric, Incarnation reporter) {
  if (!by_name_.contains(metric.name) && by_name_.size() == kMostMetricNames) {
    const auto unused = std::ranges::find_if(by_name_, [](const auto& one) { return one.second.recent.empty(); });
    if (unused == by_name_.end()) return false;
    by_name_.erase(unused);
  }
  auto& [newest, recent, awaited] = by_name_[metric.name];
  if (awaited.erase(reporter) == 0) {
    awaited = training_beside(reporter);
  } else if (metric.value && recent.back().value) {
    if (metric.tokens < recent.back().tokens) return true;
    recent.pop_back();
  }
  if (recent.empty() || metric.tokens >= newest.tokens) newest = metric;
  std::erase_if(recent, [&](const Metric& one) { return one.tokens == metric.tokens; });
  if (recent.size() == kRecentMetrics) recent.erase(recent.begin());
  recent.push_back(metric);
  return true;
}

void Metrics::recall(const FigureReport& earlier) {
  for (const Metric& metric : earlier.metrics) {
    if (by_name_.size() < kMostMetricNames) by_name_.try_emplace(metric.name, Series{metric, {}});
  }
}

std::vector<control::MetricValue> Metrics::newest() const {
  std::vector<control::MetricValue> values;
  for (const auto& [name, series] : by_name_) {
    if (const auto& value = series.newest.value) values.push_back({name, fmt::to_string(*value)});
  }
  return values;
}

void Metrics::add_to(nlohmann::json& status) const {
  using nlohmann::json;
  const auto value_of = [](const Metric& metric) { return metric.value ? json(*metric.value) : json(); };
  status["figures"] = json::object();
  for (const auto& [name, series] : by_name_) {
    json recent = json::array();
    for (const Metric& metric : series.recent) recent.push_back({metric.tokens, value_of(metric)});
    status["figures"][name] = {{"tokens", series.newest.tokens}, {"value", value_of(series.newest)}, {"recent", recent}};
  }
}

}  // namespace diloco::syncer_core
