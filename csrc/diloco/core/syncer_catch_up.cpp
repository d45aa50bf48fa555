// Learners that lack much of the model when they come are sent it max_full_transfers at a time, in the order of their coming:
// a crowd then takes a bounded share of the link from those who train, and its first members train early.
#include <algorithm>

#include <fmt/format.h>

#include "diloco/core/syncer_impl.h"

namespace diloco {

// Who takes less than a credit window in this time hardly loads the link: it is served on, and the next one has its turn.
constexpr Seconds kTurnS = 5.0;

void SyncerCore::Impl::line_up(Session& session) {
  std::uint64_t lacks = 0;
  for (FragmentId p = 0; p < session.fragments(); ++p) {
    if (owns(p) && (!slots[p].state || session.adopted[p] < slots[p].state->version)) lacks += slots[p].image_layout.bytes;
  }
  if (lacks <= settings.transfer_window_bytes()) return;
  session.waits_for_turn = true;
  catch_up.waiting.push_back({session.id, lacks});
}

bool SyncerCore::Impl::turn_goes_on(CatchUp::Turn& turn) {
  const auto found = sessions.find(turn.session);
  if (found == sessions.end() || found->second.control == 0) return false;
  const Session& session = found->second;
  std::uint64_t sent = 0;
  bool idle = true, more_to_come = false;
  for (const BulkLane& lane : session.lanes) {
    sent += lane.downlink.bytes_sent();
    idle = idle && lane.downlink.idle();
  }
  for (FragmentId p = 0; p < session.fragments(); ++p) more_to_come = more_to_come || (owns(p) && !slots[p].state);
  if (sent >= turn.lacks || (idle && !more_to_come)) return false;
  if (idle || sent >= turn.sent + settings.transfer_window_bytes()) {
    turn.sent = sent;
    turn.until = now + kTurnS;
  }
  return now < turn.until;
}

void SyncerCore::Impl::give_turns() {
  auto& [turns, waiting, crowded_since] = catch_up;
  for (auto turn = turns.begin(); turn != turns.end();) turn = turn_goes_on(*turn) ? turn + 1 : turns.erase(turn);
  while (!waiting.empty() && turns.size() < settings.max_full_transfers) {
    CatchUp::Turn turn = waiting.front();
    waiting.pop_front();
    const auto found = sessions.find(turn.session);
    if (found == sessions.end()) continue;
    found->second.waits_for_turn = false;
    pump(found->second);
    turn.until = now + kTurnS;
    if (turn_goes_on(turn)) turns.push_back(turn);
  }
  if (!waiting.empty() && !crowded_since) {
    crowded_since = now;
    log(LogLevel::kInfo, fmt::format("learners are sent the weights {} at a time (max_full_transfers)", turns.size()));
  } else if (turns.empty() && crowded_since) {
    log(LogLevel::kInfo, fmt::format("all learners have had their turn at the weights, after {:.1f} s", now - *crowded_since));
    crowded_since.reset();
  }
}

}  // namespace diloco
