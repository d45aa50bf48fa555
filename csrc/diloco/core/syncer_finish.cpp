// Learners that leave in order. FINISH says that one makes no more steps and has the rest of its work ready. It is asked for that
// at once, fragment by fragment as memory allows, whether a round is open or not; what comes lies in the mailbox for the
// next round. FINISH_ACK lets it go.
#include <algorithm>

#include "diloco/core/syncer_impl.h"

namespace diloco {

void SyncerCore::Impl::on_finish(Session& session) {
  session.account->finished = true;
  session.rest.emplace();
  for (FragmentId p = 0; p < session.fragments(); ++p) {
    if (owns(p) && slots[p].state) session.rest->insert(p);
  }
}

// Whether work of the learner on the fragment is still to come. What is being screened may be refused; and if a merge under way
// has an earlier part, whatever begins with that part will be.
bool SyncerCore::Impl::owes(const Session& session, FragmentId p) const {
  const Account& account = *session.account;
  if (session.pulled[p]) return true;
  if (account.merged_to[p] >= account.tokens) return false;
  for (const auto& [job, info] : jobs) {
    if (info.fragment == p && info.contribution.incarnation == account.incarnation) return true;
  }
  for (const auto& [number, round] : rounds) {
    for (const auto& member : round.members) {
      if (round.fragment == p && member.incarnation == account.incarnation) return member.begin.to < account.tokens;
    }
  }
  return !account.mailbox[p] || account.mailbox[p]->begin.to < account.tokens;
}

void SyncerCore::Impl::collect_rest() {
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || !session.rest || session.let_go) continue;
    std::erase_if(*session.rest, [&](FragmentId p) { return !owes(session, p); });
    for (const FragmentId p : *session.rest) {
      const auto open = rounds.find(slots[p].open_round);
      Round* round = open == rounds.end() ? nullptr : &open->second;
      if ((round && round->phase != RoundPhase::kCollecting) || !eligible(session, p, session.clock)) continue;
      if (!pull(session, p, round ? round->id : 0, session.clock)) break;
      if (!round) continue;
      round->pulled.insert(session.account->learner);  // which may have brought an earlier part already
      round->waiting.insert(id);
    }
    if (!session.rest->empty()) continue;
    session.let_go = true;
    send(session.control, MessageType::kFinishAck, &session, {}, 0, session.steps);
  }
}

// Nobody trains any more, so no clock will open a round: what those who finished have left is merged all the same.
void SyncerCore::Impl::open_last_rounds() {
  const auto trains = [](const auto& entry) { return entry.second.control != 0 && !entry.second.rest; };
  if (shutdown_at || paused || settings.trigger == Trigger::kArrival || std::any_of(sessions.begin(), sessions.end(), trains)) return;
  for (FragmentId p = 0; p < slots.size(); ++p) {
    if (!slots[p].state || slots[p].open_round != 0) continue;
    std::size_t held = 0;
    bool finished = false;
    Clock clock = slots[p].opened_at;
    for (const auto& [incarnation, account] : accounts) {
      if (!account.mailbox[p]) continue;
      ++held;
      finished = finished || account.finished;
      clock = std::max(clock, account.mailbox[p]->begin.clock);
    }
    const bool more = std::any_of(sessions.begin(), sessions.end(), [p](const auto& entry) {
      return entry.second.control != 0 && entry.second.rest->contains(p);
    });
    if (!finished || more || held < quorum_of(p)) continue;
    Round& round = add_round(p, clock, now);
    round.quorum = quorum_of(p);
    slots[p].opened_at = clock;
    slots[p].due = next_due_clock(p, clock);
    record_opening(round, {});
  }
}

}  // namespace diloco
