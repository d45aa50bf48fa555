#include "diloco/forecast/forecast.h"

#include <algorithm>
#include <cmath>
#include <deque>
#include <limits>
#include <utility>
#include <valarray>

#include "diloco/base/errors.h"
#include "diloco/forecast/wiring.h"
#include "diloco/rule/constants.h"

namespace diloco::forecast {
namespace {

// A run has settled once it has been unchanged for so many syncs, or for fewer that have taken so many steps. Their second half is
// measured, and stands for the rest of the run up to the next change.
constexpr std::size_t kMostSyncs = 16, kFewestSyncs = 6;
constexpr std::size_t kMostSyncsToCatchUp = 32;  // A learner that takes longer stays behind, which is then the settled state.
constexpr double kEnoughSteps = 512.0;
constexpr std::uint64_t kMostTasks = 2'000'000;  // A run that has not settled by then is measured as it is, unless sites are joining.
constexpr Seconds kRestartS = 2.0;               // for the launchers to stop a shard, and to start it elsewhere

// What has been counted up to some moment. The arrays are by site, or by shard.
struct Counts {
  Seconds time = 0.0;
  double syncs = 0.0, run_steps = 0.0;
  std::valarray<double> steps, kept_steps, sent, received, merging_s;

  Counts since(const Counts& then) const {
    return {time - then.time, syncs - then.syncs,       run_steps - then.run_steps, steps - then.steps, kept_steps - then.kept_steps,
            sent - then.sent, received - then.received, merging_s - then.merging_s};
  }
};

class SimulatedRun : LearnerNode::Peers, ShardNode::Peers {
 public:
  explicit SimulatedRun(const RunSetup& setup);
  RunOutcome to_its_end();

 private:
  void connect(LearnerNode& learner, std::uint32_t shard, Channel channel) override { wiring_.connect(learner, shards_[shard], channel); }
  void disconnect(LearnerNode& learner, std::uint32_t shard, Channel channel) override {
    wiring_.disconnect(learner, shards_[shard], channel);
  }
  void send(LearnerNode& learner, SendOn& one) override { wiring_.send_up(learner, shards_[one.shard], one.channel, std::move(one.frame)); }
  void send(SendTo& one) override { wiring_.send_down(one.peer, std::move(one.frame)); }
  void cut(PeerId peer) override { wiring_.cut(peer); }
  bool is_complete(std::uint64_t run_steps) const override { return is_ending_ || static_cast<double>(run_steps) >= steps_to_simulate_; }
  void has_begun(LearnerNode& learner) override;
  Seconds longest_wait_s() const override;
  void catches_up() override { has_fetched_whole_ = true; }
  void has_merged() override;

  void start_sites();
  void move(ShardNode& shard, std::size_t site);
  bool is_changing() const;
  bool has_ended();
  Counts count();
  void skip(const Counts& period);
  void bring_shards_back();
  RunOutcome outcome();

  const RunSetup& setup_;
  Agenda agenda_;
  StandIn model_;
  std::vector<std::size_t> hosts_;  // by shard
  Wiring wiring_;
  std::deque<LearnerNode> learners_;
  std::deque<ShardNode> shards_;
  Deadline next_site_;
  std::vector<std::optional<Seconds>> first_step_s_;  // by site
  std::size_t merges_ = 0, moves_ = 0;
  bool is_ending_ = false;
  bool has_fetched_whole_ = false;  // whether a learner has missed a delta, and caught up in this sync
  std::size_t syncs_since_joins_ = 0;
  std::ptrdiff_t left_early_ = 0;  // learners that have left while others trained
  std::vector<Counts> at_syncs_;
  std::size_t unchanged_since_ = 0;  // an index of at_syncs_
  std::optional<Counts> settled_;    // of the longest period that was skipped since a site last began
  Seconds skipped_s_ = 0.0, longest_skip_s_ = 0.0;
  double steps_to_simulate_;
  std::valarray<double> skipped_steps_;  // by site
};

std::vector<std::size_t> hosts_of(const RunSetup& setup) {
  std::vector<std::size_t> hosts;
  for (std::size_t site = 0; site < setup.sites.size(); ++site) hosts.insert(hosts.end(), setup.sites[site].shards, site);
  return hosts;
}

SimulatedRun::SimulatedRun(const RunSetup& setup)
    : setup_(setup),
      model_(setup),
      hosts_(hosts_of(setup)),
      wiring_(agenda_, model_, setup, static_cast<std::uint32_t>(hosts_.size())),
      next_site_(agenda_, [this] { start_sites(); }),
      first_step_s_(setup.sites.size()),
      steps_to_simulate_(static_cast<double>(setup.steps)),
      skipped_steps_(setup.sites.size()) {
  LearnerNode::Peers& of_learners = *this;
  ShardNode::Peers& of_shards = *this;
  const auto shards = static_cast<std::uint32_t>(hosts_.size());
  for (std::uint32_t index = 0; index < shards; ++index) shards_.emplace_back(agenda_, model_, of_shards, setup, index, shards).start_at(0);
  for (std::size_t site = 0; site < setup.sites.size(); ++site) {
    for (std::uint32_t i = 0; i < setup.sites[site].learners; ++i) {
      learners_.emplace_back(agenda_, model_, of_learners, setup, site, learners_.size());
    }
  }
  if (learners_.size() < model_.settings().min_quorum)
    throw ConfigError("min_quorum is above the number of learners, so nothing would be merged");
  at_syncs_.push_back(count());
  start_sites();
}

void SimulatedRun::start_sites() {
  TimePoint next = std::numeric_limits<TimePoint>::infinity();
  for (LearnerNode& learner : learners_) {
    if (learner.has_started()) continue;
    const TimePoint start = setup_.sites[learner.site()].start_s - skipped_s_;
    if (start <= agenda_.now()) learner.start(static_cast<std::uint32_t>(shards_.size()));
    if (start > agenda_.now()) next = std::min(next, start);
  }
  next_site_.set(next);
}

void SimulatedRun::has_begun(LearnerNode& learner) {
  const std::size_t site = learner.site();
  if (first_step_s_[site] || is_ending_) return;
  first_step_s_[site] = agenda_.now() + skipped_s_;
  longest_skip_s_ = 0.0;
  for (ShardNode& shard : shards_) {
    if (site == 0 || hosts_[shard.index()] != site) continue;
    ++moves_;
    agenda_.after(setup_.settle_s, [this, &shard, site] { move(shard, site); });
  }
}

void SimulatedRun::move(ShardNode& shard, std::size_t site) {
  if (is_ending_) return void(--moves_);
  shard.stop();
  wiring_.cut_all_of(shard);
  wiring_.copy(shard, site, [this, &shard, site] {
    agenda_.after(kRestartS, [this, &shard, site] {
      shard.start_at(site);
      --moves_;
    });
  });
}

bool SimulatedRun::is_changing() const {
  const auto is_joining = [](const LearnerNode& one) { return one.has_started() && one.steps() == 0; };
  const auto is_past_early_phase = [](const LearnerNode& one) { return one.steps() >= rule::kEarlySteps; };
  return moves_ > 0 || std::ranges::any_of(learners_, is_joining) || std::ranges::none_of(learners_, is_past_early_phase);
}

// That is the last sync, or the present one if that is longer, or a part of a learner's wait for the weights.
Seconds SimulatedRun::longest_wait_s() const {
  const TimePoint last = at_syncs_.back().time;
  Seconds wait_s = std::max(agenda_.now() - last, at_syncs_.size() > 1 ? last - at_syncs_[at_syncs_.size() - 2].time : 0.0);
  for (const LearnerNode& one : learners_) {
    if (one.has_started() && one.steps() == 0)
      wait_s = std::max(wait_s, (agenda_.now() + skipped_s_ - setup_.sites[one.site()].start_s) / 4);
  }
  return wait_s;
}

void SimulatedRun::has_merged() {
  if (++merges_ % setup_.fragments.size() != 0 || is_ending_) return;
  at_syncs_.push_back(count());
  syncs_since_joins_ = is_changing() ? 0 : syncs_since_joins_ + 1;
  const bool is_behind = std::exchange(has_fetched_whole_, false) && syncs_since_joins_ < kMostSyncsToCatchUp;
  if (is_changing() || is_behind) unchanged_since_ = at_syncs_.size() - 1;
  const std::size_t syncs = at_syncs_.size() - 1 - unchanged_since_;
  const bool are_long = at_syncs_.back().since(at_syncs_[unchanged_since_]).time >= kEnoughSteps * setup_.sites[0].step_s;
  if (syncs < (are_long ? kFewestSyncs : kMostSyncs)) return;
  skip(at_syncs_.back().since(at_syncs_[unchanged_since_ + syncs / 2]));
  unchanged_since_ = at_syncs_.size() - 1;
}

Counts SimulatedRun::count() {
  const std::valarray<double> by_site(setup_.sites.size()), by_shard(shards_.size());
  const double syncs = static_cast<double>(merges_) / static_cast<double>(setup_.fragments.size());
  Counts counts{agenda_.now(), syncs, shards_.front().run_steps(), by_site, by_site, by_site, by_site, by_shard};
  for (const LearnerNode& learner : learners_) {
    counts.steps[learner.site()] += learner.exact_steps();
    counts.kept_steps[learner.site()] += learner.kept_steps();
  }
  for (std::size_t site = 0; site < setup_.sites.size(); ++site) {
    counts.sent[site] = wiring_.bytes_sent(site);
    counts.received[site] = wiring_.bytes_received(site);
  }
  for (const ShardNode& shard : shards_) counts.merging_s[shard.index()] = shard.merging_s();
  return counts;
}

// Counts the time up to the next site's start, or to the end, as further periods like this one. The cores do not notice that.
void SimulatedRun::skip(const Counts& period) {
  const double gained = std::min(period.run_steps, period.steps.sum());  // The syncer counts only whole steps.
  if (gained <= 0.0) throw ConfigError("the run would make no progress with these settings and links");
  double periods = (steps_to_simulate_ - count().run_steps) / gained;
  for (const LearnerNode& learner : learners_) {
    if (!learner.has_started())
      periods = std::min(periods, (setup_.sites[learner.site()].start_s - skipped_s_ - agenda_.now()) / period.time);
  }
  if (periods <= 0.0) return;
  if (periods * period.time > longest_skip_s_) settled_ = period, longest_skip_s_ = periods * period.time;
  skipped_s_ += periods * period.time;
  steps_to_simulate_ -= periods * gained;
  skipped_steps_ += periods * period.kept_steps;
  start_sites();
}

// The first site saves the model as soon as the weights are final. They are once nobody trains and a learner leaves with them. Hosted
// shards come back only when all learners have left, and then only a budget ends one that is still joining.
bool SimulatedRun::has_ended() {
  if (!is_ending_) return false;
  if (std::ranges::any_of(shards_, [](const ShardNode& shard) { return shard.site() != 0; })) {
    const auto is_awaited = [this](const LearnerNode& one) { return model_.has_budget() ? one.steps() > 0 : one.has_started(); };
    return std::ranges::all_of(learners_, [&](const LearnerNode& one) { return one.has_left() || !is_awaited(one); });
  }
  const auto left = std::ranges::count_if(learners_, [](const LearnerNode& one) { return one.steps() > 0 && one.has_left(); });
  if (std::ranges::any_of(learners_, [](const LearnerNode& one) { return one.steps() > 0 && !one.is_finishing(); })) left_early_ = left;
  return left > left_early_;
}

RunOutcome SimulatedRun::to_its_end() {
  Counts before = count();
  for (std::uint64_t tasks = 1; !has_ended(); ++tasks) {
    if (!agenda_.advance() || tasks > (is_changing() && !is_ending_ ? 1 : 2) * kMostTasks) {
      throw ConfigError("the run cannot be forecast, because its transfers take too many steps; try fewer sites or faster links");
    }
    if (!is_ending_ && std::ranges::any_of(learners_, &LearnerNode::is_finishing)) {
      is_ending_ = true;
      at_syncs_.push_back(count());
    }
    if (tasks == kMostTasks && !is_ending_ && !is_changing()) skip(count().since(before));
    if (tasks == kMostTasks / 2) before = count();
  }
  bring_shards_back();
  return outcome();
}

void SimulatedRun::bring_shards_back() {
  std::size_t away = 0;
  for (const ShardNode& shard : shards_) {
    if (shard.site() == 0) continue;
    ++away;
    wiring_.copy(shard, 0, [&] { agenda_.after(kRestartS, [&away] { --away; }); });
  }
  while (away > 0) agenda_.advance();
}

RunOutcome SimulatedRun::outcome() {
  const Counts& last = at_syncs_.back();
  const auto is_in_first_half = [&](const Counts& one) { return one.time <= last.time / 2; };
  auto from = static_cast<std::size_t>(std::ranges::count_if(at_syncs_, is_in_first_half)) - 1;
  if (unchanged_since_ + kFewestSyncs / 2 < at_syncs_.size()) from = std::max(from, unchanged_since_);
  const Counts period = longest_skip_s_ > last.time / 2 ? *settled_ : last.since(at_syncs_[from]);
  const std::valarray<double> kept_steps = skipped_steps_ + count().kept_steps;
  RunOutcome result{.end_s = skipped_s_ + agenda_.now(), .sync_s = period.time / std::max(1.0, period.syncs), .sites = {}};
  double squares = 0.0;  // Each learner counts by its steps, so that one that joins during the period hardly does.
  for (std::size_t site = 0; site < setup_.sites.size(); ++site) {
    squares += period.steps[site] * period.steps[site] / std::max(1U, setup_.sites[site].learners);
    result.sites.push_back({first_step_s_[site], kept_steps[site], period.sent[site] / period.time, period.received[site] / period.time});
  }
  result.steps_between_syncs = squares / period.steps.sum() / std::max(1.0, period.syncs);
  for (const ShardNode& shard : shards_) {
    SiteOutcome& site = result.sites[shard.site()];
    site.merging = std::max(site.merging, std::min(1.0, period.merging_s[shard.index()] / period.time));
    site.contribution_bytes += static_cast<std::uint64_t>(shard.most_held_bytes());
  }
  return result;
}

}  // namespace

RunOutcome forecast(const RunSetup& setup) {
  const auto is_valid = [](const SiteSetup& site) { return site.step_s > 0.0 && std::isfinite(site.step_s + site.start_s + site.merge_s); };
  if (setup.fragments.empty() || setup.sites.empty() || setup.sites[0].shards == 0 || !std::ranges::all_of(setup.sites, is_valid)) {
    throw ConfigError("a forecast needs fragments, a first site with a shard, and finite times with steps above 0");
  }
  return SimulatedRun(setup).to_its_end();
}

}  // namespace diloco::forecast
