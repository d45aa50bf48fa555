#include "diloco/watch/run_view.h"

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>

#include "diloco/fragment/natural_order.h"
#include "diloco/watch/limit.h"

namespace diloco::watch {
namespace {

constexpr Seconds kForgetAfter = 600.0;  // a learner that no shard knows

nlohmann::json or_null(std::optional<double> value) { return value && std::isfinite(*value) ? nlohmann::json(*value) : nlohmann::json(); }

nlohmann::json learner_json(const LearnerRow& row, const RunState& run) {
  const bool measured = row.trains() && row.link_s() > 0.0 && run.sync_interval_s() > 0.0;
  return {{"id", row.id},
          {"state", state_name(row.state)},
          {"step", row.step},
          {"tokens_per_s", row.tokens_per_s},
          {"loss", or_null(row.loss)},
          {"loss_finite", std::isfinite(row.loss.value_or(0.0))},
          {"in_rounds", row.state <= LearnerState::kStalled && row.step > 0 ? or_null(row.in_rounds) : nlohmann::json()},
          {"link_use", measured ? or_null(std::min(1.0, row.link_s() / run.sync_interval_s())) : nlohmann::json()}};
}

LearnerState state_named(const std::string& name) {
  auto state = LearnerState::kTraining;
  while (state != LearnerState::kUnknown && name != state_name(state)) state = LearnerState{static_cast<int>(state) + 1};
  return state;
}

// Where there is no room for all: first the learners in trouble, last those that left long ago.
int urgency(const LearnerRow& row) {
  if (row.state >= LearnerState::kFinished) return row.state == LearnerState::kGone && row.last_contact_s < kForgetAfter ? 2 : 0;
  return row.state == LearnerState::kTraining && std::isfinite(row.loss.value_or(0.0)) ? 1 : 3;
}

}  // namespace

Seconds pause_between_statuses(std::size_t status_bytes) {
  constexpr double kBytesPerSecond = 64 << 10;
  return std::clamp(static_cast<double>(status_bytes) / kBytesPerSecond, 1.0, 15.0);
}

std::string RunView::update(const std::vector<ShardAnswer>& answers, TimePoint now, const std::vector<SnapshotFolder>& snapshots) {
  if (!began_) began_ = now - resumed_.at;
  const RunState run = join_shards(answers);
  remember(measure(run, now - *began_));
  follow_learners(run, now - *began_);
  follow_plan(run.share_of_plan, now - *began_);
  differences_.update(run);
  curves_.update(run, snapshots);
  return json_text(run);
}

void RunView::resume(const std::string& view) {
  const auto earlier = nlohmann::json::parse(view);
  RunView next;
  for (const auto& one : earlier.at("history")) {
    const auto known = [&](const char* key) { return one.at(key).is_null() ? std::nullopt : std::optional(one.at(key).get<double>()); };
    Point& point = next.resumed_;
    const Seconds before = std::exchange(point.at, one.at("at_s").get<Seconds>());
    point.recent.tokens_per_s = known("tokens_per_s");
    point.recent.bytes_in_per_s = known("bytes_in_per_s");
    point.recent.bytes_out_per_s = known("bytes_out_per_s");
    point.recent.completeness = known("completeness");
    point.loss = known("loss");
    point.loss_min = known("loss_min");
    point.loss_max = known("loss_max");
    point.effective_sync_every = known("effective_sync_every");
    // Up to release 0.5.0, a history had only the rates of the bytes.
    point.sums.bytes_in += static_cast<std::uint64_t>(std::max(0.0, point.recent.bytes_in_per_s.value_or(0.0) * (point.at - before)));
    point.sums.bytes_out += static_cast<std::uint64_t>(std::max(0.0, point.recent.bytes_out_per_s.value_or(0.0) * (point.at - before)));
    for (const auto& [name, sum] : Rates::kSums) point.sums.*sum = one.value(name, point.sums.*sum);
    point.tokens = one.at("tokens");
    point.loss_sum = known("loss_sum").value_or(0.0);
    point.losses = one.at("losses");
    next.remember(point);
  }
  if (next.history_.size() > kMostPoints / 2) next.spacing_ = next.resumed_.at / static_cast<double>(next.history_.size());
  for (const auto& row : earlier.at("learners")) {
    Track& track = next.tracks_[row.at("id")];
    track.row.id = row.at("id");
    track.row.step = row.at("step");
    for (const auto& change : row.at("timeline")) track.changes.emplace_back(change.at(0), state_named(change.at(1)));
  }
  next.curves_.resume(earlier.value("curves", nlohmann::json::object()).dump(), next.resumed_.tokens);
  *this = std::move(next);
}

RunView::Point RunView::measure(const RunState& run, Seconds at) {
  Point point;
  point.at = at;
  point.recent = rates_.add(run);
  for (const auto& [name, sum] : Rates::kSums) point.sums.*sum = resumed_.sums.*sum + rates_.sums().*sum;
  point.tokens = run.tokens;
  if (run.step_s > 0.0) point.effective_sync_every = run.effective_sync_every;
  double sum = 0.0, count = 0.0;
  for (const auto& [id, row] : run.learners) {
    if (!row.trains() || !row.loss || !std::isfinite(*row.loss)) continue;
    sum += *row.loss;
    count += 1.0;
    point.loss = sum / count;
    point.loss_min = std::min(point.loss_min.value_or(*row.loss), *row.loss);
    point.loss_max = std::max(point.loss_max.value_or(*row.loss), *row.loss);
  }
  point.loss_sum = point.loss.value_or(0.0);
  point.losses = point.loss ? 1.0 : 0.0;
  return point;
}

void RunView::remember(Point point) {
  const std::size_t size = history_.size();
  if (size >= 2 && history_[size - 1].at - history_[size - 2].at < spacing_) {
    point.absorb(history_.back());
    history_.pop_back();
  }
  if (history_.size() == kMostPoints) {
    point.absorb(history_.back());
    for (std::size_t i = 1; i < kMostPoints / 2; ++i) {
      history_[2 * i].absorb(history_[(2 * i) - 1]);
      history_[i] = history_[2 * i];
    }
    history_.resize(kMostPoints / 2);
    spacing_ = point.at / static_cast<double>(history_.size());
  }
  history_.push_back(point);
}

void RunView::follow_learners(const RunState& run, Seconds at) {
  for (auto& [id, track] : tracks_) {
    track.row.state = LearnerState::kUnknown;
    track.row.tokens_per_s = 0.0;
  }
  for (const auto& [id, row] : run.learners) tracks_[id].row = row;
  for (auto& [id, track] : tracks_) {
    if (track.changes.empty() || track.changes.back().second != track.row.state) track.changes.emplace_back(at, track.row.state);
    if (track.changes.size() > kMostChanges) track.changes.pop_front();
  }
  std::erase_if(tracks_, [at](const auto& entry) {
    return entry.second.row.state == LearnerState::kUnknown && at - entry.second.changes.back().first > kForgetAfter;
  });
}

void RunView::follow_plan(double share, Seconds at) {
  if (!plan_shares_.empty() && share < plan_shares_.back().second) plan_shares_.clear();
  if (plan_shares_.empty() || share > plan_shares_.back().second) plan_shares_.emplace_back(at, share);
  if (plan_shares_.size() > kMostChanges) plan_shares_.pop_front();
}

std::optional<Seconds> RunView::left_s(const RunState& run) const {
  const double rate = history_.back().recent.tokens_per_s.value_or(0.0);
  if (run.budget > run.tokens && rate > 0.0) return static_cast<double>(run.budget - run.tokens) / rate;
  if (run.budget > 0 || plan_shares_.size() < 3 || run.share_of_plan >= 1.0) return std::nullopt;
  const auto [since, share_then] = plan_shares_[1];  // The first one has lasted while the learners started.
  return (1.0 - run.share_of_plan) * (plan_shares_.back().first - since) / (run.share_of_plan - share_then);
}

std::vector<const RunView::Track*> RunView::shown_learners() const {
  std::vector<const Track*> shown;
  shown.reserve(tracks_.size());
  for (const auto& [id, track] : tracks_) shown.push_back(&track);
  const auto by_id = [](const Track* a, const Track* b) { return natural_less(a->row.id, b->row.id); };
  std::ranges::sort(shown, by_id);
  std::ranges::stable_sort(shown, std::greater(), [](const Track* track) { return urgency(track->row); });
  shown.resize(std::min(shown.size(), kMostLearners));
  std::ranges::sort(shown, by_id);
  return shown;
}

std::string RunView::json_text(const RunState& run) const {
  using nlohmann::json;
  json history = json::array();
  for (const Point& point : history_) {
    history.push_back({{"at_s", point.at},
                       {"tokens_per_s", or_null(point.recent.tokens_per_s)},
                       {"bytes_in_per_s", or_null(point.recent.bytes_in_per_s)},
                       {"bytes_out_per_s", or_null(point.recent.bytes_out_per_s)},
                       {"completeness", or_null(point.recent.completeness)},
                       {"loss", or_null(point.loss)},
                       {"loss_min", or_null(point.loss_min)},
                       {"loss_max", or_null(point.loss_max)},
                       {"effective_sync_every", or_null(point.effective_sync_every)},
                       {"tokens", point.tokens},
                       {"loss_sum", point.loss_sum},
                       {"losses", point.losses}});
    for (const auto& [name, sum] : Rates::kSums) history.back()[name] = point.sums.*sum;
  }
  json learners = json::array();
  for (const Track* track : shown_learners()) {
    json row = learner_json(track->row, run);
    for (const auto& [at, state] : track->changes) row["timeline"].push_back({at, state_name(state)});
    learners.push_back(std::move(row));
  }
  const Limit limit = what_limits(run);
  const json view{{"run_id", run.run_id},
                  {"shards", run.shard_count},
                  {"shards_answering", run.shards.size()},
                  {"limit", {{"cause", limit.cause}, {"sentence", limit.sentence}}},
                  {"tokens", run.tokens},
                  {"unit", run.unit.empty() ? "tokens" : run.unit},
                  {"budget", run.budget},
                  {"left_s", or_null(left_s(run))},
                  {"share_of_plan", run.share_of_plan},
                  {"rounds_merged", run.rounds_merged},
                  {"sync_every", run.sync_every},
                  {"fitted", run.fitted},
                  {"data", run.data_notes},
                  {"differences", differences_.notes(run)},
                  {"sync_interval_s", run.sync_interval_s()},
                  {"learners_training", std::ranges::count_if(run.learners, [](const auto& entry) { return entry.second.trains(); })},
                  {"learners_omitted", tracks_.size() - learners.size()},
                  {"learners", learners},
                  {"curves", json::parse(curves_.json_text())},
                  {"history", history}};
  return view.dump(-1, ' ', false, json::error_handler_t::replace);
}

}  // namespace diloco::watch
