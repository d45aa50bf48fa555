#include "diloco/core/syncer/pacer.h"

#include <algorithm>
#include <utility>

#include "diloco/rule/facts.h"

namespace diloco::syncer_core {
namespace {

// The extra steps that a learner is allowed for answering a request and for adopting a version. A single process on a CPU does both at its
// next boundary. A GPU and an island each add one step. An adoption adds two more if the version must be passed on to replicas, and one
// more if the GPU is staging that fragment.
constexpr double kFurtherStepsToAnswer = 2.0, kFurtherStepsToAdopt = 5.0;

// Whether the learner is still downloading its first weights. Those were queued before its link was measured, and may take many intervals.
bool has_first_download_left(const Session& session) { return session.link.joining() || session.link.first_weights_left() > 0; }

// Whether a delta of this fragment still waits to be sent to the learner. A newer version would replace it, and the learner would then need
// the whole fragment.
bool change_waits(const Session& session, FragmentId p) { return session.publisher.holds_back(p) || session.has_unbegun(p); }

}  // namespace

bool Pacer::active() const { return settings().grace == Grace::kAuto && settings().mode == Mode::kDecoupled; }

void Pacer::look_again() {
  if (std::exchange(links_busy_until_, std::nullopt)) links_busy_at_ = now();
}

bool Pacer::links_delay(FragmentId p) {
  const TimePoint ready = active() ? std::max(links_ready_at(p), merger_ready_at(p)) : now();
  if (ready > now()) links_busy_until_ = ready;
  return ready > now();
}

// Whether its link is full on purpose, with whole fragments or a donor's state. It adopts changes meanwhile.
bool Pacer::is_filling_up(const Session& session) {
  return (session.catches_up() || session.pace.steps() == 0) && !has_first_download_left(session) && catches_up_first(session);
}

bool Pacer::awaits_timing(const Session& session) const {
  const bool is_young = fragments_.sync_every() < settings().sync_every;
  return is_young && !session.link.is_timed() && !session.link.joining() && !sessions_.stalled(session);
}

// A young run asks for most of the model at once, which would fill a slow link with old updates for many steps. So until the first
// transfer has timed a link, its rounds open one at a time. Returns when to stop waiting for that.
TimePoint Pacer::timed_at(Session& session) {
  const bool is_busy = rounds_.size() > 0 || session.link.bytes_in_flight() > 0;
  if (!is_busy || !awaits_timing(session) || (session.pace.steps() == 0 && session.link.latency_s() > 0.0)) return 0.0;
  if (!session.pacer.untimed_since_) session.pacer.untimed_since_ = now();
  return *session.pacer.untimed_since_ + timing_s(session);
}

// How long rounds wait for a link to be timed. Once an upload has begun, that is as long as they would wait for a slow link.
Seconds Pacer::timing_s(const Session& session) {
  const Seconds step = pacing().step_s() > 0.0 ? pacing().step_s() : settings().heartbeat_interval_s;
  return (session.link.is_uploading() ? rule::kMostStretch : 1.0) * settings().sync_every * step;
}

bool Pacer::has_delayed(TimePoint due_since) const { return active() && due_since <= links_busy_at_ && due_since < now(); }

bool Pacer::lags(const Session& session) { return active() && session.pace.steps() > 0 && !keeps_up(session); }

void Pacer::note_who_keeps_up() {
  for (Session& session : sessions_.live()) session.pacer.kept_up_ = active() && trains(session) && keeps_up(session);
}

// Whether the learner gets the fragments whose deltas it has missed one at a time. A whole fragment takes several times as long as a delta,
// so queueing all at once would stall every round. Rounds do not wait for a link that is too slow even for deltas, so it gets all at once.
bool Pacer::catches_up_in_turns(const Session& session) {
  if (catches_up_first(session)) return true;
  if (!active() || !settings().sends_changes() || session.pace.steps() == 0 || session.finish.announced()) return false;
  return session.link.cost().down > 0.0 && pacing().keeps_up(session.link.cost(), 0, session.pacer.kept_up_);
}

bool Pacer::catches_up_first(const Session& session) { return is_arriving(session) || catches_up_by_halves(session); }

// Whether the learner is getting ready to train in a run that merges meanwhile. If it got the whole model at once, the deltas would queue
// behind that. It would then begin to train on outdated weights, and would need the whole model again.
bool Pacer::is_arriving(const Session& session) {
  if (!active() || !settings().sends_changes() || session.finish.announced()) return false;
  return (session.starts_late() || lacks_weights(session)) && pacing().step_s() > 0.0 && will_keep_up(session);
}

// Whether it still waits for its turn to get some fragment for the first time.
bool Pacer::lacks_weights(const Session& session) const {
  const auto is_new = [&](FragmentId p) { return session.adopted[p].none() && session.waits_for_whole(p) && !fragments_.added(p); };
  return std::ranges::any_of(session.publisher.held_back(), is_new);
}

// Whether the learner catches up with 16-bit ("half") versions, because downloading the model in f32 would take too long. Only a merge
// makes such a version, so the other learners must have a quorum without this one.
bool Pacer::catches_up_by_halves(const Session& session) {
  constexpr Seconds kShortS = 2.0;
  if (!active() || !settings().sends_changes() || session.finish.announced() || context().paused() || budget_.spent()) return false;
  Traffic model;
  for (FragmentId p = 0; p < fragments_.size(); ++p) model.down += fragments_.owns(p) ? fragments_[p].image_layout.bytes : 0;
  if (model.down_s(cost_of_catching_up(session)) < std::max(kShortS, 2.0 * halving_s(session))) return false;
  const auto others = std::ranges::count_if(sessions_.live(), [&](const Session& other) {
    return &other != &session && trains(other) && !other.finish.announced() && !other.catches_up() &&
           other.fragments() >= session.fragments();
  });
  return std::cmp_greater_equal(others, settings().min_quorum) && will_keep_up(session);
}

// The time in which the others make a half version of every fragment. For a learner that cannot train yet, they sync at once.
Seconds Pacer::halving_s(const Session& session) {
  const Seconds interval = settings().sync_every * pacing().step_s();
  if (session.pace.steps() > 0) return interval;
  Seconds at_once = std::max(2.0 * pacing().step_s(), rate_.merge_s_per_sync());
  for (const Session& other : sessions_.live()) {
    if (sets_pace(other)) at_once = std::max(at_once, traffic_per_sync(other.coarseness, 0).up_s(other.link.cost()));
  }
  return std::min(interval, at_once);
}

// A joiner is judged by the pace that the run will have with it. Otherwise it would first download the model in f32, in vain.
bool Pacer::will_keep_up(const Session& session) {
  return (trains(session) ? pacing() : pacing_with(&session)).keeps_up(session.link.cost(), 0, session.pacer.kept_up_);
}

// Returns the learner's link cost, with a downlink no faster than the median one. A new session's first timings can be far too short, as
// when the ranks of an island acknowledge at the same moment.
LinkCost Pacer::cost_of_catching_up(const Session& session) {
  const LinkCost own = pacing().expected(session.link.cost());
  return {own.up, std::max(own.down, pacing().expected({}).down)};
}

bool Pacer::wants_half(FragmentId p) {
  return std::ranges::any_of(sessions_.live(), [&](const Session& one) { return one.waits_for_whole(p) && catches_up_by_halves(one); });
}

// A whole fragment is sent only when the link is free, so that several do not pile up in its queue.
bool Pacer::has_room_for_whole(const Session& session) {
  if (!catches_up_in_turns(session)) return true;
  const bool free = session.downlink_idle() && !downlink_is_full(session);
  if (catches_up_by_halves(session)) return free || (now() >= session.pacer.half_due_at_ && !has_first_download_left(session));
  if (!is_arriving(session)) return free && now() >= session.pacer.whole_again_at_;
  // The link is timed by a transfer that has queued behind another.
  return free && (session.link.cost().down > 0.0 || session.publisher.unacknowledged() < 2);
}

// Whole fragments in f32 get a third of the link's time, unless they take less than a step. Rounds go on in between. Half versions get all
// the time that the deltas leave. Before packing, that is at least 40 %, or 95 % while the learner cannot train without them. It delays
// rounds only once the learner has most fragments.
void Pacer::expect_whole(Session& session, FragmentId p) {
  if (!active()) return;
  expect_adoption(session, p);
  const double least_share = session.pace.steps() == 0 ? 0.95 : 0.4;
  session.pacer.half_due_at_ = now() + Traffic{0, fragments_[p].half_layout.bytes}.down_s(cost_of_catching_up(session)) / least_share;
  session.pacer.whole_again_at_ = now() + 3.0 * Traffic{0, fragments_[p].image_layout.bytes}.down_s(session.link.cost()) - step_of(session);
}

double Pacer::discount_of(const Contribution& member) {
  const Session* session = sessions_.of_incarnation(member.incarnation);
  const FragmentId p = member.begin.fragment;
  const bool late = session && (lags(*session) || (catches_up_in_turns(*session) && missed_change(member.begin.base, p)));
  return late ? rule::lag_discount(fragments_[p].state->version.n - member.begin.base.n) : 1.0;
}

// Versions for a slow link should wait in the outbox, where newer ones replace them. In the network's buffers they would only grow older.
// The end of a version is always acknowledged, so sending resumes.
bool Pacer::downlink_is_full(const Session& session) {
  const Traffic in_flight{0, session.link.bytes_in_flight()};
  const LinkCost cost = session.catches_up() ? cost_of_catching_up(session) : session.link.cost();
  return session.publisher.unacknowledged() > 0 && in_flight.down_s(cost) > session.link.latency_s() + pacing().step_s();
}

// The estimate allows twice the expected time of the download. The transfer must have begun, or an idle link would seem to have been
// carrying it since its last transfer.
void Pacer::expect_adoption(Session& session, FragmentId p) {
  if (!active()) return;
  const LinkCost cost = expected_cost(session);
  // Before the first download has been timed, the uplink is the best guess.
  const TimePoint delivered = session.link.downlink_free_at({cost.up, cost.down > 0.0 ? cost.down : cost.up});
  TimePoint delivery = now() + 2.0 * std::max(0.0, delivered - now());
  if (session.link.cost().down == 0.0 && session.link.bytes_in_flight() > 0 && is_arriving(session)) {
    delivery = std::max(delivery, now() + settings().sync_every * pacing().step_s());
  }
  session.pacer.newest_[p] = {delivery, delivery + 1.25 * step_of(session)};
}

void Pacer::follow_uploads(Round& round) {
  TimePoint until = now();
  for (const SessionId id : round.waiting) {
    const Session* found = sessions_.find_live(id);
    if (!found || sessions_.unresponsive(*found)) continue;
    const Session& session = *found;
    if (!keeps_up(session)) continue;
    until = std::max(until, round.window_end);
    if (!pacing().steps_in_time(session.pace.step_s())) continue;
    const Seconds patience =
        upload_patience_s(session.link, pacing().expected(session.link.cost()), settings().chunk_bytes, step_of(session));
    // Time that all learners have needed, or that the syncer takes to validate an upload, is not held against this one.
    const TimePoint since = session.pulls.has(round.fragment) ? std::max(session.link.progress_at(), *round.quorum_at) : now();
    until = std::max(until, since + patience);
    if (awaits_timing(session) && session.link.is_uploading()) until = std::max(until, since + timing_s(session));
    if (const auto* pull = session.pulls.find(round.fragment)) {
      until = std::max(until, pull->at + patience + further_steps(session, pull->at, kFurtherStepsToAnswer));
    }
  }
  const TimePoint cap = settings().grace_cap_s > 0.0 ? *round.quorum_at + settings().grace_cap_s : kNever;
  round.capped = until >= cap;
  round.deadline = std::min(until, cap);
}

std::vector<FragmentId> Pacer::next_in_backlog(const Session& session, Seconds step) const {
  std::vector<FragmentId> next;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (fragments_[p].state && fragments_[p].open_round == 0) next.push_back(p);
  }
  std::ranges::stable_sort(next, {}, [this](FragmentId p) { return fragments_[p].due; });
  const Seconds on_schedule = fragments_.sync_every() * step / fragments_.owned();
  TimePoint opens = links_busy_until_.value_or(now());
  std::size_t count = 0;
  for (; count < next.size() && opens <= now() + session.pace.step_s(step); ++count) {
    const Traffic traffic = traffic_of(next[count], session);
    opens += std::max({on_schedule, traffic.up_s(session.link.cost()), traffic.down_s(session.link.cost())});
  }
  next.resize(count);
  return next;
}

double Pacer::share_of(const Round& round, double members_weight) {
  const FragmentId p = round.fragment;
  std::vector<rule::Absentee> absent;
  for (const auto& [id, session] : sessions_.all()) {
    if (!session.has(p) || session.adopted[p].epoch != epoch() || session.finish.announced() || !sets_pace(session)) continue;
    if (missed_change(session.adopted[p], p)) continue;  // its work will get little weight
    const Account& account = *session.account;
    if (round.left_out.contains(account.incarnation)) continue;  // its work will most likely never come
    const auto is_this = [&](const Contribution& member) { return member.incarnation == account.incarnation; };
    if (account.tokens <= account.merged_to[p] || std::ranges::any_of(round.members, is_this)) continue;
    absent.push_back({account.tokens - account.merged_to[p], account.tokens / session.pace.steps()});
  }
  return rule::share_of(settings(), members_weight, round.longest_steps(), absent);
}

Traffic Pacer::traffic_of(FragmentId p, kernels::Coarseness up, kernels::Coarseness down) const {
  const FragmentSlot& slot = fragments_[p];
  return {slot.contribution.packed_bytes(up), (settings().sends_changes() ? slot.change_layout : slot.image_layout).packed_bytes(down)};
}

bool Pacer::trains(const Session& session) const {
  if (session.control == 0 || !session.whole || session.pace.steps() == 0 || sessions_.unresponsive(session)) return false;
  return !session.link.joining() && !lacks_weights(session);
}

// The estimate is computed at most once in an event, and only on demand.
const Pacing& Pacer::pacing() { return pacing_now_ ? *pacing_now_ : pacing_now_.emplace(pacing_with(nullptr)); }

// The first steps of a joiner are badly timed, since their reports queue on its full link. They must not change the run's pace.
Pacing Pacer::pacing_with(const Session* joiner) const {
  constexpr std::uint64_t kSettledSteps = 8;
  const auto is_settled = [this](const Session& one) { return trains(one) && one.pace.steps() >= kSettledSteps; };
  const bool has_pace = std::ranges::any_of(sessions_.all(), [&](const auto& entry) { return is_settled(entry.second); });
  std::vector<LearnerSpeed> learners;
  learners.reserve(sessions_.size());
  for (const auto& [id, session] : sessions_.all()) {
    const Seconds step = has_pace && !is_settled(session) ? 0.0 : session.pace.step_s();
    if (trains(session)) learners.push_back({session.link.cost(), step, session.link.first_weights_left()});
  }
  if (joiner) learners.push_back({joiner->link.cost()});
  return {learners, traffic_per_sync(rule::coarsest_up(settings()), rule::coarsest_down(settings())), settings()};
}

Traffic Pacer::traffic_per_sync(kernels::Coarseness up, kernels::Coarseness down) const {
  Traffic all;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    const Traffic own = traffic_of(p, up, down);
    all.up += own.up;
    all.down += own.down;
  }
  return all;
}

bool Pacer::keeps_up(const Session& session) {
  return pacing().keeps_up(session.link.cost(), session.link.first_weights_left(), session.pacer.kept_up_);
}

bool Pacer::missed_change(Version held, FragmentId p) const {
  return settings().sends_changes() && held.n + 1 < fragments_[p].state->version.n;
}

Seconds Pacer::step_of(const Session& session) { return session.pace.step_s(pacing().step_s()); }

// Returns the duration of `steps` more steps if the learner has made a step after `since`, and 0 if it has not, as when it is paused. GPUs
// and islands react some steps late, and if a round went on without them, the learners would take part in alternate rounds from then on. A
// step counts as at most two of the run's, which bounds the wait for a slow learner.
Seconds Pacer::further_steps(const Session& session, TimePoint since, double steps) {
  return session.pace.last_step() > since ? steps * std::min(step_of(session), 2.0 * pacing().step_s()) : 0.0;
}

bool Pacer::sets_pace(const Session& session) {
  return trains(session) && pacing().steps_in_time(session.pace.step_s()) && keeps_up(session);
}

// Returns when a round of this fragment should open, so that the workers are free by the time its contributions have arrived. Those would
// only grow older in a queue of merges.
TimePoint Pacer::merger_ready_at(FragmentId p) {
  Seconds round_trip = 0.0, upload = 0.0;
  for (const Session& session : sessions_.live()) {
    if (!sets_pace(session)) continue;
    round_trip = std::max(round_trip, session.link.round_trip_s());
    upload = std::max(upload, traffic_of(p, session).up_s(session.link.cost()));
  }
  const Seconds collects_s = round_trip + upload;
  TimePoint free_at = rate_.merged_at();
  for (const auto& [number, round] : rounds_.all()) {
    if (round.phase == RoundPhase::kPersisting) continue;
    free_at = std::max(free_at, round.opened + collects_s) + fragments_[round.fragment].merge_s;
  }
  return free_at - collects_s - pacing().step_s();
}

TimePoint Pacer::links_ready_at(FragmentId p) {
  std::vector<OpenRound> open;
  TimePoint at = 0.0;
  for (Session& session : sessions_.live()) {
    if (!session.has(p) || session.waits_for_whole(p)) continue;
    if (is_filling_up(session)) {  // A change may queue behind a whole fragment.
      const LinkCost cost = cost_of_catching_up(session);
      const PayloadLayout& whole = catches_up_by_halves(session) ? fragments_[p].half_layout : fragments_[p].image_layout;
      const Seconds slack = pacing().step_s() + Traffic{0, whole.bytes}.down_s(cost);
      const bool is_there = session.pace.steps() == 0 || !sessions_.stalled(session);
      if (is_there) at = std::max(at, room_at(session.link, cost, {}, traffic_of(p, session), slack));
      if (change_waits(session, p)) at = std::max(at, session.pacer.newest_[p].boundary);
      continue;
    }
    at = std::max(at, timed_at(session));
    if (!sets_pace(session)) continue;
    open.clear();
    for (const auto& [number, round] : rounds_.all()) open.push_back({round.opened, traffic_of(round.fragment, session)});
    // Each stall of TCP makes the link seem slower for a while. Without two round trips in reserve, it would then fall idle.
    const Seconds slack = pacing().step_s() + 2.0 * session.link.round_trip_s();
    at = std::max(at, room_at(session.link, expected_cost(session), open, traffic_of(p, session), slack));
    // Its uplink is busy with the run's first weights.
    const auto from_it = [&](const FragmentSlot& slot) { return slot.init.is_from(session.id); };
    if (std::ranges::any_of(fragments_, from_it)) at = std::max(at, now() + settings().heartbeat_interval_s);
    // It can only be asked once it has adopted the version that holds its last contribution.
    const bool cannot_be_asked = session.adopted[p] < session.account->merged_in[p];
    const bool would_miss = settings().sends_changes() && change_waits(session, p);
    if (!cannot_be_asked && !would_miss) continue;
    const auto [delivery, boundary] = session.pacer.newest_[p];
    at = std::max(at, boundary + (cannot_be_asked ? further_steps(session, delivery, kFurtherStepsToAdopt) : 0.0));
  }
  return at;
}

}  // namespace diloco::syncer_core
