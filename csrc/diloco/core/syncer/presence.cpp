#include "diloco/core/syncer/presence.h"

#include <fmt/format.h>

#include <algorithm>
#include <tuple>
#include <utility>

namespace diloco::syncer_core {

void Presence::on_step(Session& session, const Step& step, std::uint64_t other_shards_lack) {
  Account& account = *session.account;
  if (const auto doubt = budget_.check_tokens(session, step); !doubt.why.empty()) {
    log(LogLevel::kWarning, "refused-tokens", doubt.why);
    if (doubt.is_fatal) return verdicts_.expel(session, {"tokens", doubt.why}, "ejected: it counts too many tokens");
    account.miscounted_to = step.tokens;
    write_offs_.on_refused(account, session.pace.tokens(), step.tokens);
  }
  if (step.steps > session.pace.steps()) {  // A learner that had finished may take up work that another has lost.
    account.resumed = std::exchange(account.finished, false) || account.resumed;
    session.finish = {};
  }
  session.pace.on_step(step, now());
  account.steps = session.pace.steps();
  ledger_.count_tokens(account, session.pace.tokens());
  write_offs_.on_other_shards(account, other_shards_lack);
  account.clock = session.pace.clock();
  context().progress().clock = std::max(context().progress().clock, session.pace.clock());
  for (const auto& [fragment, version] : step.adopted) {
    if (!session.has(fragment)) return violation(session, fmt::format("STEP adopts fragment {}", fragment));
    if (version > session.adopted[fragment] && fragment < session.digests.size()) session.digests[fragment] = 0;
    if (fragments_.owns(fragment)) session.adopted[fragment] = std::max(session.adopted[fragment], version);
  }
  account.adopted = session.adopted;
  for (const auto& [fragment, version] : step.adopted) {
    if (fragments_.owns(fragment)) publisher_.send_held_back(session, fragment);
  }
}

bool Presence::on_heartbeat(Session& session, const Heartbeat& heartbeat) {
  const auto traits = [](const auto& of) { return std::tie(of.orthogonal, of.stride, of.peak_stride, of.momentum, of.scalable); };
  const bool is_news = session.pace.steps() == 0 && traits(*session.account) != traits(heartbeat);
  if (heartbeat.stopped_early) context().stop_early();
  session.account->discarded = heartbeat.discarded;
  session.presence.siblings_ = heartbeat.siblings.size() == options().shards ? heartbeat.siblings : std::vector<std::uint64_t>();
  session.presence.heartbeat_at_ = now();
  session.presence.lr_ = heartbeat.lr;
  session.account->loss = heartbeat.loss;
  session.account->orthogonal = heartbeat.orthogonal;
  session.account->stride = heartbeat.stride;
  session.account->peak_stride = heartbeat.peak_stride;
  session.account->momentum = heartbeat.momentum;
  session.account->scalable = heartbeat.scalable;
  session.account->rate_scale = heartbeat.rate_scale;
  if (heartbeat.spent != TimeSpent{}) {
    session.account->evaluates = heartbeat.spent.evaluating_s > session.account->spent.evaluating_s;
    session.account->spent = heartbeat.spent;
  }
  if (!heartbeat.script.empty()) {
    session.account->script = heartbeat.script;
    if (refuses_constants(session)) return false;
  }
  check_lr(session);
  if (refuses_batches(session, heartbeat.batches)) return false;
  if (heartbeat.probe) send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{}));
  return is_news || heartbeat.stopped_early;
}

void Presence::on_bytes(PeerId peer) {
  Session* session = sessions_.of_peer(peer);
  if (BulkLane* lane = session ? session->lane_of(peer) : nullptr) lane->heard(peer, now());
}

void Presence::watch() {
  std::vector<std::pair<SessionId, std::string>> silent;
  for (Session& session : sessions_.live()) {
    if (std::string why = silence_of(session); !why.empty()) {
      silent.emplace_back(session.id, std::move(why));
      session.account->unheard += !session.liveness.heard_once();
    } else {
      beat(session);
    }
  }
  for (const auto& [id, why] : silent) evictions_.end_session(id, why, true);
}

void Presence::tell_news() {
  for (Session& session : sessions_.live()) {
    const bool has_new_scale = options().shard == 0 && session.inner_scale != context().inner_scale();
    if (!has_new_scale && session.presence.told_early_stop_ == context().has_stopped_early()) continue;
    Heartbeat heartbeat;
    if (has_new_scale) heartbeat.inner_scale = session.inner_scale = context().inner_scale();
    heartbeat.stopped_early = session.presence.told_early_stop_ = context().has_stopped_early();
    send(session.control, MessageType::kHeartbeat, &session, encode(heartbeat));
  }
}

TimePoint Presence::next_look() const {
  TimePoint at = kNever;
  for (const auto& [id, session] : sessions_.all()) {
    at = std::min(at, session.liveness.deadline());
    for (std::size_t part = 1; part < session.lanes.size(); ++part) {
      if (session.lanes[part].first() != 0) at = std::min(at, session.lanes[part].liveness.deadline());
    }
    if (!sessions_.stalled(session)) at = std::min(at, session.pace.stalls_at());
  }
  return at;
}

// A learner whose learning rate stays far from all others' follows another schedule: one that was restarted, mostly.
void Presence::check_lr(Session& session) {
  double nearest = 0.0, apart = kNever;
  for (const Session& other : sessions_.live()) {
    if (&other == &session || other.presence.lr_ <= 0.0 || session.presence.lr_ <= 0.0) continue;
    const double ratio = std::max(other.presence.lr_ / session.presence.lr_, session.presence.lr_ / other.presence.lr_);
    if (ratio < apart) apart = ratio, nearest = other.presence.lr_;
  }
  if (!session.presence.lr_mismatch_.observe(session.presence.lr_, nearest)) return;
  log(LogLevel::kWarning, "learning-rates-differ",
      fmt::format("learner '{}' trains with learning rate {:.3g}, and the nearest other with {:.3g}. Give all learners one schedule",
                  session.account->learner, session.presence.lr_, nearest));
}

// A script may change its masks and constant buffers, but then all of them must.
bool Presence::refuses_constants(const Session& session) {
  const Account& account = *session.account;
  const auto own = account.script.find("constants");
  if (own == account.script.end() || options().shard != 0) return false;
  for (const Session& other : sessions_.live()) {
    const auto theirs = other.account->script.find("constants");
    if (theirs == other.account->script.end() || theirs->second == own->second) continue;
    const std::string why = fmt::format(
        "learners '{}' and '{}' have different masks or constant buffers, so they would train different models. Give all of them the "
        "same script",
        other.account->learner, account.learner);
    verdicts_.expel(session, {"frozen", why}, "it has other constants");
    return true;
  }
  return false;
}

// Finds learners that train on the same batches, by digests that depend neither on their speed and weights nor on the codec. Launched
// ones are refused, unless the later one may have got the lost leases of the earlier. An invited site cannot end another's learner.
bool Presence::refuses_batches(const Session& session, std::uint64_t digest) {
  constexpr std::size_t kMostDigests = 1 << 14;  // Every restart can bring a new one.
  constexpr std::uint64_t kFirstSteps = 32;      // A digest that comes later is one that a reconnected learner repeats.
  if (digest == 0 || options().shard != 0) return false;
  if (by_batches_.size() >= kMostDigests) by_batches_.clear();
  const std::string& learner = session.account->learner;
  FirstWithBatches& first = by_batches_.try_emplace(digest, FirstWithBatches{learner, session.id}).first->second;
  if (first.learner == learner) return false;
  const std::string same = fmt::format("learners '{}' and '{}' train on the same batches, and together learn no more than one",
                                       std::min(first.learner, learner), std::max(first.learner, learner));
  const Session* other = sessions_.find_live(first.session);
  if (session.source < Source::kLaunchedBare || session.pace.steps() > kFirstSteps || !(other || first.is_refused)) {
    if (!std::exchange(warned_of_batches_, true)) log(LogLevel::kWarning, "same-data", same + ". Give each its own data");
    return false;
  }
  first.is_refused = true;
  const auto reject = Reject{"batches", "expected other data in each learner, but " + same};
  if (other && !session.account->invited) verdicts_.expel(*other, reject, "it has the batches of another learner");
  verdicts_.expel(session, reject, "it has the batches of another learner");
  return true;
}

// Which of the learner, its ranks and their connections has been silent for too long; "" if none.
std::string Presence::silence_of(const Session& session) const {
  const Seconds timeout = settings().heartbeat_timeout_s;
  if (session.liveness.silent(now())) return fmt::format("silent for {:.1f} s", timeout);
  for (std::size_t part = 0; part < session.lanes.size(); ++part) {
    const BulkLane& lane = session.lanes[part];
    if (part > 0 && lane.first() != 0 && lane.liveness.silent(now())) return fmt::format("part {} silent for {:.1f} s", part, timeout);
    if (const auto dead = lane.watch.silent(now(), timeout)) {
      const std::string whose = part > 0 ? fmt::format(" of part {}", part) : "";
      return fmt::format("bulk connection {}{} silent for {:.1f} s", *dead, whose, LaneWatch::limit_s(timeout));
    }
  }
  return {};
}

// Sends the heartbeats that are due, on every connection.
void Presence::beat(Session& session) {
  const auto beat_on = [&](const BulkLane& lane) {
    for (const PeerId peer : lane.peers) {
      if (peer != 0) send(peer, MessageType::kHeartbeat, &session, {});
    }
  };
  if (session.liveness.must_speak(now()) || budget_.progress_is_news(session, session.presence.told_tokens_)) {
    session.liveness.said(now());
    session.presence.told_tokens_ = context().tokens_of_others(session);
    Heartbeat heartbeat;
    const std::uint64_t changes = context().rule_state_changes();
    if (now() >= session.presence.tells_rule_state_at_ && std::exchange(session.presence.told_rule_state_changes_, changes) != changes) {
      constexpr double kIntervalsPerShard = 4.0;  // Each shard has a state, which changes in every round.
      session.presence.tells_rule_state_at_ = now() + (kIntervalsPerShard * (options().shards - 1) * settings().heartbeat_interval_s);
      heartbeat.rule_state = context().rule_state();
    }
    send(session.control, MessageType::kHeartbeat, &session, heartbeat.rule_state ? encode(heartbeat) : "");
    BulkLane& first = session.lanes.front();
    if (first.watch.take_turn(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s)) beat_on(first);
  }
  for (std::size_t part = 1; part < session.lanes.size(); ++part) {
    BulkLane& lane = session.lanes[part];
    if (lane.first() == 0 || !lane.liveness.must_speak(now())) continue;
    lane.liveness.said(now());
    beat_on(lane);
  }
}

}  // namespace diloco::syncer_core
