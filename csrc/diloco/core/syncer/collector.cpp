#include "diloco/core/syncer/collector.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace diloco::syncer_core {

// Every learner with unmerged work is eligible, however far behind its clock is. If it had to reach the round's clock, a learner that is
// slower than the quorum would never be merged.
bool Collector::eligible(const Session& session, FragmentId p, Clock clock) const {
  if (session.control == 0 || !session.whole || !session.has(p) || session.pulls.has(p)) return false;
  if (session.finish.announced() && !session.finish.owes(p)) return false;  // It has finished, and has delivered all its work.
  const Account& account = *session.account;
  const Version adopted = session.adopted[p];
  if (adopted.epoch != epoch() || adopted < account.merged_in[p] || fragments_.too_stale(adopted, p)) return false;
  if (write_offs_.must_adopt_first(session, p)) return false;
  // In lockstep, a learner can be ahead of a round and have no unmerged work, as after a late version or a restart. It is asked all the
  // same, and then makes a step. Otherwise two rounds could wait for each other.
  const bool ahead = settings().mode == Mode::kLockstep && session.pace.steps() > 0 && session.pace.clock() >= clock;
  if (account.tokens <= account.merged_to[p] && !ahead) return false;
  // Its last answer is still being validated. A learner keeps only two sent copies: one that the syncer holds, and one that may replace it.
  if (rounds_.is_screening(account, p)) return false;
  // The rest decides whether a newer copy should replace a contribution that is already in the mailbox. In lockstep there is no newer work
  // while the round is open, except the steps of overlap of a learner that finishes.
  const auto& held = account.mailbox[p];
  if (held && settings().mode == Mode::kLockstep && !session.finish.announced()) return false;
  // A learner that has finished could only send the same copy again, which would be refused and asked for without end.
  if (session.finish.announced() && account.has_delivered_all(p)) return false;
  // On a slow link, a newer copy would waste the upload that has just arrived.
  if (held && pacer_.active() && !session.finish.announced()) return false;
  // If the learner has overwritten the held work since, a newer copy would not contain it, so the held one is merged first.
  if (held && (held->given_up || (settings().adopt != Adopt::kRebase && held->begin.base != adopted))) return false;
  return true;
}

bool Collector::pull(Session& session, FragmentId p, std::uint64_t round, Clock clock) {
  if (!memory_.payload_fits(session, p)) return false;  // It is asked again when memory is free.
  session.pulls.open(p, {now(), session.adopted[p], fragments_[p].contribution.bytes});
  session.link.pulled(p, fragments_[p].contribution.packed_bytes(session.coarseness), now());
  const auto& held = session.account->mailbox[p];
  Pull pull;
  pull.fragment = p;
  pull.round = round;
  pull.coarseness = session.coarseness;
  pull.clock = clock;
  pull.merged_to = session.account->merged_to[p];
  pull.held_to = held ? held->begin.to : 0;
  ReceiverCredit& credit = session.uplink_credit();
  const std::uint64_t total = context().up_cap().open(now()) ? credit.grant_now() : credit.received() + credit.left();
  send(session.control, MessageType::kPull, &session, encode(pull), p, total);
  return true;
}

void Collector::pull_contributors() {
  for (auto& [number, round] : rounds_.all()) {  // The oldest round gets the memory first.
    if (round.phase != RoundPhase::kCollecting) continue;
    if (!round.idle.empty()) ask_idle_again(round);
    std::vector<Session*> asked;
    for (Session& session : sessions_.live()) {
      if (round.pulled.contains(session.account->learner) && !session.pulls.has(round.fragment)) continue;
      if (session.pulls.has(round.fragment)) {
        // The learner has not yet answered the request of an earlier round. That answer will count for this one.
        if (round.pulled.insert(session.account->learner).second) round.waiting.insert(session.id);
        continue;
      }
      if (eligible(session, round.fragment, round.clock)) asked.push_back(&session);
    }
    // If memory is scarce, prefer learners without a held contribution, then those that are not stalled, then those whose last merge is
    // oldest.
    if (asked.size() > 1 && memory_.scarce()) {
      const auto turn = [this, p = round.fragment](const Session* session) {
        return std::tuple(session->account->mailbox[p].has_value(), sessions_.stalled(*session), session->account->merged_in[p]);
      };
      std::stable_sort(asked.begin(), asked.end(), [&](const Session* a, const Session* b) { return turn(a) < turn(b); });
    }
    for (Session* session : asked) {
      if (!pull(*session, round.fragment, round.id, round.clock)) break;
      round.pulled.insert(session->account->learner);
      round.waiting.insert(session->id);
    }
  }
}

void Collector::pull_due() {
  if (context().shutdown_at() || budget_.run_is_ending()) return;
  struct Due {
    Seconds since = 0.0;
    Session* session = nullptr;
    FragmentId fragment = 0;
  };
  std::vector<Due> all;
  for (Session& session : sessions_.live()) {
    const Account& account = *session.account;
    for (FragmentId p = 0; p < fragments_.size(); ++p) {
      if (!fragments_[p].state || session.pace.clock() < account.due[p] || account.mailbox[p]) continue;
      if (!eligible(session, p, session.pace.clock())) continue;
      const auto steps = static_cast<double>(session.pace.clock() - account.due[p]);
      all.push_back({steps * session.pace.step_s(), &session, p});
    }
  }
  // Memory may not suffice for all requests. The longest overdue goes first, and a small fragment does not overtake a large one.
  std::stable_sort(all.begin(), all.end(), [](const Due& a, const Due& b) { return a.since > b.since; });
  for (const Due& due : all) {
    Session& session = *due.session;
    if (!pull(session, due.fragment, 0, session.pace.clock())) return;
    session.account->due[due.fragment] = session.pace.clock() + steps_between_syncs(session);
  }
}

// An armed fragment costs the learner a copy at every boundary, so a fragment is armed only shortly before its request. A request that
// finds no copy is answered at the next boundary.
void Collector::update_armed(std::optional<Clock> clock, Seconds step) {
  const bool backlog = std::ranges::any_of(fragments_, [](const FragmentSlot& slot) { return slot.due_since != 0.0; });
  for (Session& session : sessions_.live()) {
    if (!session.whole) continue;
    const Account& account = *session.account;
    const auto can_be_asked = [&](FragmentId p) {
      return fragments_[p].state && session.has(p) && fragments_[p].open_round == 0 && !session.pulls.has(p) && !account.mailbox[p] &&
             session.adopted[p] >= account.merged_in[p];
    };
    const Seconds own = session.pace.step_s(step);
    std::set<FragmentId> armed;
    if (settings().trigger == Trigger::kArrival) {
      for (FragmentId p = 0; p < fragments_.size(); ++p) {
        if (account.due[p] == session.pace.clock() + 1 && can_be_asked(p)) armed.insert(p);
      }
    } else if (!clock || settings().mode != Mode::kDecoupled || context().paused() || own < (backlog ? 1.5 : 0.5) * step) {
      // Nothing is armed, because this learner's next boundary comes soon enough.
    } else if (backlog) {
      for (const FragmentId p : pacer_.next_in_backlog(session, step)) {
        if (can_be_asked(p)) armed.insert(p);
      }
    } else {
      const double steps = std::max(1.0, step > 0.0 ? std::ceil(own / step - 0.25) : 1.0);
      const Clock horizon = *clock + static_cast<Clock>(steps);
      for (FragmentId p = 0; p < fragments_.size(); ++p) {
        if (fragments_[p].due > *clock && fragments_[p].due <= horizon && can_be_asked(p)) armed.insert(p);
      }
    }
    if (armed == session.collector.armed_) continue;
    session.collector.armed_ = armed;
    send(session.control, MessageType::kArm, &session, encode(Arm{{armed.begin(), armed.end()}}));
  }
}

// If every learner has answered that it has no tokens, the round has nothing to merge, and asks them again. Each then makes one more step,
// so nobody waits for ever.
void Collector::ask_idle_again(Round& round) {
  const RoundView view = rounds_.view_of(round);
  if (view.complete > 0 || view.waited_for > 0) return;
  for (const std::string& learner : std::exchange(round.idle, {})) round.pulled.erase(learner);
}

// Returns the steps between two of a learner's syncs of a fragment. That is sync_every, or with DyLU (Async Local-SGD, Eq. 6) floor(v / max
// v * sync_every), so that slow learners contribute as often as fast ones.
Clock Collector::steps_between_syncs(const Session& session) const {
  const Seconds own = session.pace.step_s();
  if (settings().step_counts == StepCounts::kFixed || own <= 0.0) return settings().sync_every;
  Seconds fastest = own;
  for (const Session& other : sessions_.live()) fastest = std::min(fastest, other.pace.step_s(own));
  return std::max<Clock>(1, static_cast<Clock>(fastest / own * settings().sync_every));
}

}  // namespace diloco::syncer_core
