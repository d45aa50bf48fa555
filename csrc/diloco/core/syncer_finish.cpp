// Learners that leave in order. FINISH says that one makes no more steps and has the rest of its work ready. It is asked for that
// at once, fragment by fragment as memory allows, whether a round is open or not; what comes lies in the mailbox for the
// next round. FINISH_ACK lets it go.
#include <algorithm>

#include "diloco/core/syncer_impl.h"

namespace diloco {

void SyncerCore::Impl::on_finish(Session& session, const Header& header) {
  session.account->finished = true;
  session.rest.emplace();
  if ((header.flags & kFinishStays) != 0) session.stay = {now, static_cast<double>(header.offset) / 1000.0};
  for (FragmentId p = 0; p < session.fragments() && !ended; ++p) {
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
    if (!session.stay || !session.whole || settings.trigger != Trigger::kArrival) continue;
    for (FragmentId p = 0; p < slots.size(); ++p) {  // it has only been sent the versions that its own work made
      if (slots[p].state) queue_image(session, p);
    }
    pump(session);
  }
}

}  // namespace diloco
