#include "diloco/quorum/pacing.h"

#include <algorithm>

#include "diloco/rule/rule.h"

namespace diloco {
namespace {

// The value that has `rank` smaller ones below it, or the largest; 0 if there is none.
double ranked(std::vector<double>& values, std::size_t rank) {
  if (values.empty()) return 0.0;
  const auto at = values.begin() + static_cast<std::ptrdiff_t>(std::min(rank, values.size() - 1));
  std::nth_element(values.begin(), at, values.end());
  return *at;
}

// Of two in the middle it is the smaller, so that of two learners the faster one sets the pace.
double median(std::vector<double>& values) { return ranked(values, (values.size() - 1) / 2); }

}  // namespace

Pacing::Pacing(std::span<const LearnerSpeed> learners, const Traffic& model, const Settings& settings) : model_(model) {
  std::vector<double> values;
  values.reserve(learners.size());
  const std::size_t last_of_quorum = settings.min_quorum - 1;
  for (const LearnerSpeed& learner : learners) {
    if (learner.step_s > 0.0) values.push_back(learner.step_s);
  }
  step_s_ = std::max(median(values), ranked(values, last_of_quorum));
  longest_step_s_ = step_s_ * std::max(2.0, settings.sync_every / 4.0);
  values.clear();
  for (const auto direction : {&LinkCost::up, &LinkCost::down}) {
    for (const LearnerSpeed& learner : learners) {
      if (learner.link.*direction > 0.0) values.push_back(learner.link.*direction);
    }
    median_.*direction = median(values);
    values.clear();
  }
  for (const LearnerSpeed& learner : learners) values.push_back(cycle_s(learner.link, learner.backlog));
  longest_cycle_s_ = std::max({settings.sync_every * step_s_, 2.0 * median(values), ranked(values, last_of_quorum)});
  std::ranges::transform(learners, values.begin(), [this](const LearnerSpeed& learner) { return cycle_s(learner.link, 0); });
  longest_cycle_s_ = std::max(longest_cycle_s_, rule::stretched_interval_s(settings, step_s_, ranked(values, values.size() / 2)));
}

LinkCost Pacing::expected(const LinkCost& measured) const {
  return {measured.up > 0.0 ? measured.up : std::max(median_.up, measured.down), measured.down > 0.0 ? measured.down : median_.down};
}

Seconds Pacing::cycle_s(const LinkCost& measured, std::uint64_t backlog) const {
  const LinkCost cost = expected(measured);
  return std::max(model_.up_s(cost), Traffic{0, model_.down + backlog}.down_s(cost));
}

TimePoint room_at(const LinkMeter& link, const LinkCost& cost, std::span<const OpenRound> open, const Traffic& next, Seconds slack_s) {
  // Both times are as the syncer sees them: a round trip after the PULL, or the version, was sent.
  const Seconds round_trip = link.round_trip_s();
  TimePoint downlink = link.downlink_free_at(cost);
  for (const OpenRound& round : open) {
    const TimePoint published = round.opened + round_trip + round.traffic.up_s(cost);
    downlink = std::max(downlink, published + round_trip) + round.traffic.down_s(cost);
  }
  return std::max(link.uplink_free_at(cost), downlink - round_trip - next.up_s(cost)) - round_trip - slack_s;
}

Seconds upload_patience_s(const LinkMeter& link, const LinkCost& cost, std::uint64_t chunk_bytes, Seconds step_s) {
  return 1.25 * step_s + 2.0 * link.latency_s() + 3.0 * Traffic{std::min(chunk_bytes, link.largest_owed()), 0}.up_s(cost);
}

}  // namespace diloco
