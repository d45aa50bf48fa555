#include "diloco/core/syncer/budget.h"

#include <algorithm>

namespace diloco::syncer_core {

bool Budget::spent() const { return context().progress().reached(settings().max_tokens); }

// A contribution can arrive before the STEP that counts its tokens.
bool Budget::spent_with(const std::vector<Contribution>& members) const {
  RunProgress with_members = context().progress();
  for (const Contribution& member : members) {
    with_members.add(member.begin.to - std::min(member.begin.to, ledger_.account(member.incarnation).tokens));
  }
  return with_members.reached(settings().max_tokens);
}

// Every control message tells the progress. With a budget, a heartbeat goes out for each thousandth of it, and at its end.
bool Budget::progress_is_news(const Session& session, std::uint64_t told_tokens) const {
  constexpr std::uint64_t kParts = 1000;
  if (settings().max_tokens == 0 || told_tokens + session.account->tokens >= settings().max_tokens) return false;
  return spent() || context().tokens_of_others(session) > told_tokens + (settings().max_tokens / kParts);
}

// At the end of the budget: until when learners that have not finished yet are waited for, or 0 if none is. They get the time of
// a few steps and a checkpoint, but leave half of their time limit to those that wait.
TimePoint Budget::awaited_until() const {
  constexpr Seconds kCheckpointS = 30.0;
  if (!spent() || ended_) return 0.0;
  Seconds patience = 0.0;
  for (const Session& session : sessions_.live()) {
    if (session.finish.announced() || session.pace.steps() == 0) continue;
    patience = std::max(patience, kCheckpointS + stall_after_s(session.pace.step_s()));
  }
  if (patience == 0.0) return 0.0;
  TimePoint until = kNever;
  for (const Session& session : sessions_.live()) {
    if (const auto& stay = session.finish.stay()) until = std::min(until, stay->since + std::min(patience, stay->limit_s / 2));
  }
  return until;
}

// The budget is spent, somebody waits for the final weights, and nobody is waited for any more. No scheduled round opens.
bool Budget::run_is_ending() const { return ended_ || (spent() && sessions_.somebody_stays() && now() >= awaited_until()); }

}  // namespace diloco::syncer_core
