#include "diloco/watch/curves.h"

#include <algorithm>
#include <iterator>
#include <nlohmann/json.hpp>
#include <utility>

namespace diloco::watch {
namespace {

using nlohmann::json;

constexpr const char *kRefusal = "refused", *kRestart = "restart", *kWentBack = "back";

template <typename T>
json json_or_null(const std::optional<T>& value) {
  return value ? json(*value) : json();
}

template <typename T>
std::optional<T> unless_null(const json& value) {
  return value.is_null() ? std::nullopt : std::optional(value.get<T>());
}

std::uint64_t tokens_between(std::uint64_t a, std::uint64_t b) { return std::max(a, b) - std::min(a, b); }

}  // namespace

void Curves::update(const RunState& run, const std::vector<SnapshotFolder>& folders) {
  if (run.shards.empty()) return;
  tokens_ = run.tokens;
  if (restart_ && follow(*restart_, run)) restart_.reset();
  for (const auto& [learner, last] : run.last_refused) mark_refusal(learner, last.first, last.second);
  drop_replaced(run.metrics);
  take_metrics(run.metrics);
  take_snapshots(folders);
  for (auto& [name, curve] : curves_) thin(curve);
}

// Returns whether it is settled where the run continues.
bool Curves::follow(Restart& restart, const RunState& run) {
  if (!restart.stored) {
    if (!run.began_from.empty()) {
      go_back(run, restart.before);
      return true;
    }
    restart.stored = run.tokens;
    const std::uint64_t at = std::max(restart.before, run.tokens);
    mark({kRestart, at, at});
  }
  if (run.rounds_merged == 0) return false;
  const std::uint64_t stored = *restart.stored;
  if (stored < restart.before && tokens_between(run.tokens, stored) < tokens_between(run.tokens, restart.before)) {
    abandon_beyond(stored);
    mark({kWentBack, stored, restart.before});
  }
  return true;
}

void Curves::go_back(const RunState& run, std::uint64_t before) {
  const auto origin = std::ranges::find_if(snapshots_, [&](const Kept& one) { return one.folder.id == run.began_from; });
  const bool known = origin != snapshots_.end();
  const std::uint64_t to = known ? origin->folder.tokens : run.tokens;
  abandon_beyond(known ? origin->forked_at.value_or(to) : to);
  mark({before == to ? kRestart : kWentBack, to, before});
  if (!known) return;
  origin->forked_at.reset();
  for (const auto& [name, metric] : std::exchange(origin->nearest, {})) {
    if (metric.tokens <= to) curves_[name][metric.tokens] = metric.value;
  }
}

void Curves::abandon_beyond(std::uint64_t tokens) {
  for (auto& [name, curve] : curves_) curve.erase(curve.upper_bound(tokens), curve.end());
  std::erase_if(curves_, [](const auto& one) { return one.second.empty(); });
  std::erase_if(marks_, [&](const Event& one) { return one.tokens > tokens; });
  for (Event& event : marks_) {
    if (event.kind == kRefusal) event.until = std::min(event.until, tokens);
  }
  for (Kept& snapshot : snapshots_) {
    if (snapshot.forked_at.value_or(snapshot.folder.tokens) > tokens) snapshot.forked_at = tokens;
    if (!snapshot.forked_at) std::erase_if(snapshot.nearest, [&](const auto& one) { return one.second.tokens > tokens; });
  }
}

// Refusals give way first, since they may be many.
void Curves::mark(const Event& event) {
  if (std::ranges::find(marks_, event) != marks_.end()) return;
  if (marks_.size() >= kMostMarks) {
    marks_.erase(std::ranges::min_element(marks_, {}, [](const Event& one) { return std::pair(one.kind != kRefusal, one.until); }));
  }
  marks_.push_back(event);
}

// Refusals that the plot could hardly tell apart become one mark.
void Curves::mark_refusal(const std::string& learner, std::uint64_t tokens, const std::string& cause) {
  const auto near = std::ranges::find_if(marks_, [&](const Event& one) {
    return one.learner == learner && one.cause == cause && one.tokens <= tokens && tokens - (tokens / 50) <= one.until;
  });
  if (near == marks_.end()) return mark({kRefusal, tokens, tokens, learner, cause});
  near->until = std::max(near->until, tokens);
}

// A value that has left the recent ones, and not for its age, was replaced by another learner's for the same evaluation.
void Curves::drop_replaced(const std::vector<Metric>& metrics) {
  for (const Metric& before : std::exchange(taken_, metrics)) {
    std::size_t recent = 0;
    bool has_older = false;
    for (const Metric& metric : metrics) {
      recent += metric.name == before.name ? 1 : 0;
      has_older = has_older || (metric.name == before.name && metric.tokens < before.tokens);
    }
    // take_metrics() brings those back that are still recent.
    if (has_older || (recent > 0 && recent < kRecentMetrics)) curves_[before.name].erase(before.tokens);
  }
}

// Names that were reported only to earlier syncers give way to new ones.
void Curves::take_metrics(const std::vector<Metric>& metrics) {
  for (const Metric& metric : metrics) curves_[metric.name][metric.tokens] = metric.value;
  for (auto at = curves_.begin(); at != curves_.end() && curves_.size() > kMostMetricNames;) {
    at = std::ranges::find(metrics, at->first, &Metric::name) == metrics.end() ? curves_.erase(at) : std::next(at);
  }
}

void Curves::take_snapshots(const std::vector<SnapshotFolder>& folders) {
  const std::vector<Kept> known = std::exchange(snapshots_, {});
  for (const SnapshotFolder& folder : folders) {
    const auto same = std::ranges::find_if(known, [&](const Kept& one) { return one.folder.id == folder.id; });
    Kept& snapshot = snapshots_.emplace_back(same == known.end() ? Kept{folder} : *same);
    snapshot.folder = folder;
    if (same == known.end() && folder.set_aside) snapshot.forked_at = 0;
    if (!snapshot.forked_at && folder.tokens <= tokens_) find_nearest(snapshot);
  }
}

// A snapshot keeps its metric when the curve is thinned.
void Curves::find_nearest(Kept& snapshot) const {
  const auto distance = [&](std::uint64_t tokens) { return tokens_between(tokens, snapshot.folder.tokens); };
  std::erase_if(snapshot.nearest, [&](const auto& one) { return !curves_.contains(one.first); });
  for (const auto& [name, curve] : curves_) {
    const auto& [tokens, value] = *std::ranges::min_element(curve, {}, [&](const auto& point) { return distance(point.first); });
    const auto held = snapshot.nearest.find(name);
    if (held == snapshot.nearest.end() || distance(tokens) <= distance(held->second.tokens)) snapshot.nearest[name] = {name, tokens, value};
  }
}

// It removes the points whose neighbours are closest, but spares those where the values stop or begin being finite.
void Curves::thin(Curve& curve) {
  const auto worth = [](Curve::iterator at) {
    return std::pair(at->second.has_value() != std::prev(at)->second.has_value(), std::next(at)->first - std::prev(at)->first);
  };
  while (curve.size() > kMostPoints) {
    auto least = std::next(curve.begin());
    for (auto at = least; std::next(at) != curve.end(); ++at) least = worth(at) < worth(least) ? at : least;
    curve.erase(least);
  }
}

FigureReport Curves::newest() const {
  FigureReport report;
  for (const auto& [name, curve] : curves_) {
    const auto beyond = curve.upper_bound(tokens_);
    if (tokens_ > 0 && beyond != curve.begin()) report.metrics.push_back({name, std::prev(beyond)->first, std::prev(beyond)->second});
  }
  return report;
}

std::string Curves::json_text() const {
  json out{{"figures", json::object()}, {"marks", json::array()}, {"snapshots", json::array()}};
  for (const auto& [name, curve] : curves_) {
    for (const auto& [tokens, value] : curve) out["figures"][name].push_back({tokens, json_or_null(value)});
  }
  for (const auto& [kind, tokens, until, learner, cause] : marks_) {
    out["marks"].push_back({{"kind", kind}, {"tokens", tokens}, {"until", until}, {"learner", learner}, {"cause", cause}});
  }
  for (const auto& [folder, nearest, forked_at] : snapshots_) {
    json metrics = json::object();
    for (const auto& [name, metric] : nearest) metrics[name] = {{"tokens", metric.tokens}, {"value", json_or_null(metric.value)}};
    out["snapshots"].push_back({{"id", folder.id},
                                {"path", folder.path},
                                {"tokens", folder.tokens},
                                {"forked_at", json_or_null(forked_at)},
                                {"figures", metrics}});
  }
  return out.dump(-1, ' ', false, json::error_handler_t::replace);
}

void Curves::resume(const std::string& text, std::uint64_t tokens) {
  json earlier = json::parse(text);  // A key that it lacks reads as empty.
  for (const auto& [name, points] : earlier["figures"].items()) {
    for (const json& point : points) curves_[name][point.at(0)] = unless_null<double>(point.at(1));
  }
  for (const json& one : earlier["marks"]) mark({one.at("kind"), one.at("tokens"), one.at("until"), one.at("learner"), one.at("cause")});
  for (const json& one : earlier["snapshots"]) {
    Kept& snapshot = snapshots_.emplace_back(Kept{{one.at("id"), one.at("path"), one.at("tokens")}});
    snapshot.forked_at = unless_null<std::uint64_t>(one.at("forked_at"));
    for (const auto& [name, metric] : one.at("figures").items()) {
      snapshot.nearest[name] = {name, metric.at("tokens"), unless_null<double>(metric.at("value"))};
    }
  }
  for (const auto& [name, curve] : curves_) tokens = std::max(tokens, curve.rbegin()->first);  // The last restart may not have settled.
  if (tokens > 0) restart_ = Restart{tokens};
}

}  // namespace diloco::watch
