// The sessions of the learners, by id and by peer, and how fast they step. A session that ends stays in the table, but is not live,
// until the end of the event. It reads the FragmentTable.
#pragma once

#include <map>
#include <optional>
#include <ranges>
#include <string>
#include <unordered_map>
#include <vector>

#include "diloco/core/syncer/fragment_table.h"
#include "diloco/quorum/quorum.h"

namespace diloco::syncer_core {

class SessionTable : InContext {
 public:
  SessionTable(Context& context, const FragmentTable& fragments) : InContext(context), fragments_(fragments) {}

  auto all() { return std::ranges::subrange(sessions_.begin(), sessions_.end()); }
  auto live() {
    return sessions_ | std::views::values | std::views::filter([](const Session& session) { return session.control != 0; });
  }
  Session& at(SessionId id) { return sessions_.at(id); }
  std::size_t size() const { return sessions_.size(); }
  bool some_have_ended() const { return !dead_.empty(); }
  void bind(PeerId peer, const Session& session) { by_peer_[peer] = session.id; }
  Session* find(SessionId id);
  Session* find_live(SessionId id);
  Session* of_peer(PeerId peer);
  Session* of_incarnation(Incarnation incarnation);
  Session& after(SessionId id);
  std::size_t live_count() const;
  bool stalled(const Session& session) const;
  bool unresponsive(const Session& session) const;  // It is stalled, and not because it has finished.
  bool makes_steps(const Session& session) const;
  bool somebody_stays() const;
  bool somebody_delivers() const;
  bool enough_have(FragmentId p) const;
  std::optional<Clock> clock_now() const;
  Seconds xi_step() const;
  Session& open(PeerId control, Account& account);
  void fit_to_plan(Session& session) const;
  void close(Session& session, const std::string& why, bool cut);
  void sweep();

 private:
  std::vector<LearnerPace> paces() const;

  const FragmentTable& fragments_;
  std::map<SessionId, Session> sessions_;
  std::unordered_map<PeerId, SessionId> by_peer_;
  std::vector<SessionId> dead_;
};

}  // namespace diloco::syncer_core
