#include "diloco/core/syncer/session_table.h"

#include <algorithm>

namespace diloco::syncer_core {

Session* SessionTable::find(SessionId id) {
  const auto found = sessions_.find(id);
  return found == sessions_.end() ? nullptr : &found->second;
}

Session* SessionTable::find_live(SessionId id) {
  Session* session = find(id);
  return session && session->control != 0 ? session : nullptr;
}

Session* SessionTable::of_peer(PeerId peer) {
  const auto found = by_peer_.find(peer);
  return found == by_peer_.end() ? nullptr : find_live(found->second);
}

Session* SessionTable::of_incarnation(Incarnation incarnation) {
  for (auto& [id, session] : sessions_) {
    if (session.control != 0 && session.account->incarnation == incarnation) return &session;
  }
  return nullptr;
}

// In a circle. There is at least one.
Session& SessionTable::after(SessionId id) {
  const auto next = sessions_.upper_bound(id);
  return (next == sessions_.end() ? sessions_.begin() : next)->second;
}

std::size_t SessionTable::live_count() const {
  return static_cast<std::size_t>(std::ranges::count_if(sessions_, [](const auto& s) { return s.second.control != 0; }));
}

bool SessionTable::stalled(const Session& session) const { return now() >= session.pace.stalls_at(); }

bool SessionTable::unresponsive(const Session& session) const { return stalled(session) && !session.finish.announced(); }

bool SessionTable::makes_steps(const Session& session) const {
  return session.control != 0 && !session.finish.announced() && session.pace.steps() > 0 && !stalled(session);
}

bool SessionTable::somebody_stays() const {
  return std::ranges::any_of(sessions_, [](const auto& entry) { return entry.second.control != 0 && entry.second.finish.stay(); });
}

bool SessionTable::somebody_delivers() const {
  return std::ranges::any_of(sessions_ | std::views::values,
                             [](const Session& one) { return one.control != 0 && one.finish.announced() && !one.finish.acknowledged(); });
}

// Of what was added: learners that have it and make steps are a quorum.
bool SessionTable::enough_have(FragmentId p) const {
  if (!fragments_.added(p)) return true;
  const auto having = std::ranges::count_if(sessions_, [this, p](const auto& entry) {
    const Session& session = entry.second;
    return session.control != 0 && session.has(p) && (settings().mode == Mode::kLockstep || !stalled(session));
  });
  return static_cast<std::uint32_t>(having) >= fragments_.quorum_of(p);
}

std::optional<Clock> SessionTable::clock_now() const { return quorum_clock(paces(), settings().min_quorum); }

Seconds SessionTable::xi_step() const { return quorum_step_s(paces(), settings().min_quorum); }

Session& SessionTable::open(PeerId control, Account& account) {
  SessionId id = 0;
  while (id == 0 || sessions_.contains(id)) id = options().random();
  Session& session = sessions_[id];
  session.id = id;
  session.control = control;
  session.lane_token = options().random();
  session.account = &account;
  return session;
}

void SessionTable::fit_to_plan(Session& session) const { session.adopted.resize(fragments_.plan().size()); }

// It is no longer live, and goes with the next sweep(). `cut`: its connections are closed.
void SessionTable::close(Session& session, const std::string& why, bool cut) {
  const auto end = [&](PeerId& peer) {
    if (peer == 0) return;
    by_peer_.erase(peer);
    if (cut) emit(CutPeer{peer, why});
    peer = 0;
  };
  end(session.control);
  for (BulkLane& lane : session.lanes) std::for_each(lane.peers.begin(), lane.peers.end(), end);
  session.whole = false;
  dead_.push_back(session.id);
}

void SessionTable::sweep() {
  for (const SessionId id : dead_) sessions_.erase(id);
  dead_.clear();
}

std::vector<LearnerPace> SessionTable::paces() const {
  std::vector<LearnerPace> all;
  for (const auto& [id, session] : sessions_) {
    // A learner that has not made a step here yet (waiting for the weights, or compiling) sets no pace.
    if (session.control == 0 || session.pace.steps() == 0) continue;
    if (settings().mode == Mode::kDecoupled && stalled(session)) continue;
    all.push_back({session.pace.clock(), session.pace.step_s()});
  }
  return all;
}

}  // namespace diloco::syncer_core
