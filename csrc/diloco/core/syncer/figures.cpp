#include "diloco/core/syncer/figures.h"

#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <set>

#include "diloco/core/admission.h"

namespace diloco::syncer_core {

void Figures::on_report(const FrameEvent& frame) { send(frame.peer, MessageType::kCtlReply, nullptr, encode(answer(frame))); }

// A process that this syncer has not admitted may have measured the weights of another run, or abandoned ones.
CtlReply Figures::answer(const FrameEvent& frame) {
  std::string why;
  const auto report = decode_figure_report(frame.payload, &why);
  if (!report) return {false, why};
  const Life* life = ledger_.life_of(frame.header.incarnation);
  if (!life || !may_be(frame.admitted_as, life->learner)) {
    return {false, "only a learner that has joined this syncer may report metrics, with its own key"};
  }
  std::set<std::string> left_out;
  for (const Figure& figure : report->figures) {
    if (!take(figure, frame.header.incarnation)) left_out.insert(figure.name);
  }
  if (left_out.empty()) return {true, ""};
  return {true, fmt::format("expected at most {} names in a run, got also {}; report fewer", kMostFigureNames,
                            name_list(std::vector(left_out.begin(), left_out.end())))};
}

// A process that only evaluates has a result of its own each time.
std::set<Incarnation> Figures::training_beside(Incarnation reporter) const {
  std::set<Incarnation> others;
  if (ledger_.life_of(reporter)->steps == 0) return others;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    if (incarnation != reporter && account.steps > 0) others.insert(incarnation);
  }
  return others;
}

// All learners run the same script, and so each reports every evaluation. Of their values, that of the latest weights is kept.
bool Figures::take(const Figure& figure, Incarnation reporter) {
  if (!by_name_.contains(figure.name) && by_name_.size() == kMostFigureNames) {
    const auto unused = std::ranges::find_if(by_name_, [](const auto& one) { return one.second.recent.empty(); });
    if (unused == by_name_.end()) return false;
    by_name_.erase(unused);
  }
  auto& [newest, recent, awaited] = by_name_[figure.name];
  if (awaited.erase(reporter) == 0) {
    awaited = training_beside(reporter);
  } else if (figure.value && recent.back().value) {
    if (figure.tokens < recent.back().tokens) return true;
    recent.pop_back();
  }
  if (recent.empty() || figure.tokens >= newest.tokens) newest = figure;
  std::erase_if(recent, [&](const Figure& one) { return one.tokens == figure.tokens; });
  if (recent.size() == kRecentFigures) recent.erase(recent.begin());
  recent.push_back(figure);
  return true;
}

void Figures::recall(const FigureReport& earlier) {
  for (const Figure& figure : earlier.figures) {
    if (by_name_.size() < kMostFigureNames) by_name_.try_emplace(figure.name, Series{figure, {}});
  }
}

std::vector<control::MetricValue> Figures::newest() const {
  std::vector<control::MetricValue> values;
  for (const auto& [name, series] : by_name_) {
    if (const auto& value = series.newest.value) values.push_back({name, fmt::to_string(*value)});
  }
  return values;
}

void Figures::add_to(nlohmann::json& status) const {
  using nlohmann::json;
  const auto value_of = [](const Figure& figure) { return figure.value ? json(*figure.value) : json(); };
  status["figures"] = json::object();
  for (const auto& [name, series] : by_name_) {
    json recent = json::array();
    for (const Figure& figure : series.recent) recent.push_back({figure.tokens, value_of(figure)});
    status["figures"][name] = {{"tokens", series.newest.tokens}, {"value", value_of(series.newest)}, {"recent", recent}};
  }
}

}  // namespace diloco::syncer_core
