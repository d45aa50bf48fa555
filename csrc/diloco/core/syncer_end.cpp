// The end of a run, and of a learner that stays until its work is back. What finished learners have delivered is merged by the
// scheduled rounds while there are any, and by last rounds otherwise. At the end of the token budget the last rounds wait for all
// learners; then the weights are final, and every learner that stays is told so once it holds them.
#include <fmt/format.h>

#include <algorithm>
#include <nlohmann/json.hpp>
#include <string>

#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

std::uint64_t SyncerCore::Impl::tokens_of_others(const Session& session) const {
  return progress.tokens - std::min(progress.tokens, session.account->tokens);
}

// The budget is spent, somebody waits for the final weights, and nobody is waited for any more. No scheduled round opens.
bool SyncerCore::Impl::run_is_ending() const { return ended || (budget_spent() && somebody_stays() && now >= awaited_until()); }

// A contribution can arrive before the STEP that counts its tokens.
bool SyncerCore::Impl::spends_budget(const Round& round) const {
  RunProgress with_members = progress;
  for (const Contribution& member : round.members) {
    with_members.add(member.begin.to - std::min(member.begin.to, accounts.at(member.incarnation).tokens));
  }
  return with_members.reached(settings.max_tokens);
}

// Every control message tells the progress. With a budget, a heartbeat goes out for each thousandth of it, and at its end.
bool SyncerCore::Impl::progress_is_news(const Session& session) const {
  constexpr std::uint64_t kParts = 1000;
  if (settings.max_tokens == 0 || session.told_tokens + session.account->tokens >= settings.max_tokens) return false;
  return budget_spent() || tokens_of_others(session) > session.told_tokens + (settings.max_tokens / kParts);
}

bool SyncerCore::Impl::makes_steps(const Session& session) const {
  return session.control != 0 && !session.rest && session.steps > 0 && !stalled(session);
}

bool SyncerCore::Impl::somebody_stays() const {
  return std::ranges::any_of(sessions, [](const auto& entry) { return entry.second.control != 0 && entry.second.stay; });
}

// At the end of the budget: until when learners that have not finished yet are waited for, or 0 if none is. They get the time of
// a few steps and a checkpoint, but leave half of their time limit to those that wait.
TimePoint SyncerCore::Impl::awaited_until() const {
  constexpr Seconds kCheckpointS = 30.0;
  if (!budget_spent() || ended) return 0.0;
  Seconds patience = 0.0;
  for (const auto& [id, session] : sessions) {
    if (session.control == 0 || session.rest || session.steps == 0) continue;
    patience = std::max(patience, kCheckpointS + stall_after_s(session.step_s.value_or(0.0)));
  }
  if (patience == 0.0) return 0.0;
  TimePoint until = kNever;
  for (const auto& [id, session] : sessions) {
    if (session.control != 0 && session.stay) until = std::min(until, session.stay->since + std::min(patience, session.stay->limit_s / 2));
  }
  return until;
}

bool SyncerCore::Impl::schedule_runs() const {
  return !paused && std::ranges::any_of(sessions, [this](const auto& entry) { return makes_steps(entry.second); }) && clock_now();
}

bool SyncerCore::Impl::last_rounds_are_due() const {
  const auto unfinished = [](const auto& entry) { return entry.second.control != 0 && !entry.second.rest; };
  if (!somebody_stays()) return std::ranges::none_of(sessions, unfinished);
  if (budget_spent()) return run_is_ending();
  if (settings.mode == Mode::kDecoupled) return !schedule_runs();
  return std::ranges::none_of(sessions, [&](const auto& entry) { return unfinished(entry) && entry.second.steps > 0; });
}

// A learner that has finished and whose work is all merged has done its part of the quorum. After the budget nobody else will come.
std::size_t SyncerCore::Impl::last_quorum(FragmentId p) const {
  const auto done = static_cast<std::size_t>(std::ranges::count_if(accounts, [&](const auto& entry) {
    const Account& account = entry.second;
    return account.finished && !account.mailbox[p] && account.merged_to[p] >= account.tokens && !superseded.contains(entry.first);
  }));
  return budget_spent() || done >= quorum_of(p) ? 1 : quorum_of(p) - done;
}

void SyncerCore::Impl::open_last_round(FragmentId p) {
  std::size_t members = 0;
  bool wanted = false;
  Clock clock = slots[p].opened_at;
  for (const auto& [incarnation, account] : accounts) {
    const auto& held = account.mailbox[p];
    if (!held) continue;
    ++members;
    wanted = wanted || account.finished || run_is_ending();
    clock = std::max(clock, held->begin.clock);
  }
  if (!wanted) return;
  for (const auto& [id, session] : sessions) {
    if (makes_steps(session) && session.has(p) && !session.account->mailbox[p]) ++members;
    if (session.control == 0 || !session.rest || !session.rest->contains(p)) continue;
    // More is to come. If there is no memory for it, one round at a time makes room.
    const bool merges = std::ranges::any_of(rounds, [](const auto& entry) { return entry.second.phase != RoundPhase::kCollecting; });
    if (session.pulled[p] || merges || !eligible(session, p, clock) || payload_fits(session, p)) return;
  }
  if (slots[p].open_round == 0) {
    if (members < last_quorum(p)) return;
    Round& round = add_round(p, clock, now);
    round.quorum = quorum_of(p);
    slots[p].opened_at = clock;
    slots[p].due = next_due_clock(p, clock);
    if (!budget_spent()) pull_contributors();
    record_opening(round, round.pulled);
  }
  Round& round = rounds.at(slots[p].open_round);
  if (round.phase != RoundPhase::kCollecting) return;
  lower_quorum(round, last_quorum(p));
  check_rounds(xi_step());
}

void SyncerCore::Impl::open_last_rounds() {
  if (shutdown_at || paused || ended || settings.trigger == Trigger::kArrival || !last_rounds_are_due()) return;
  for (FragmentId p = 0; p < slots.size(); ++p) {
    if (slots[p].state) open_last_round(p);
  }
}

// Something is being delivered or merged, and will end without another step of any learner.
bool SyncerCore::Impl::work_is_moving() const {
  const auto delivers = [](const auto& entry) { return entry.second.control != 0 && entry.second.rest && !entry.second.let_go; };
  const auto goes_on = [this](const auto& entry) {
    const Round& round = entry.second;
    if (round.phase != RoundPhase::kCollecting) return true;
    const RoundView view = view_of(round);
    return (settings.mode == Mode::kDecoupled || run_is_ending()) && view.complete > 0 && view.waited_for > 0;
  };
  return !jobs.empty() || fragments_without_weights() > 0 || std::ranges::any_of(sessions, delivers) ||
         std::ranges::any_of(rounds, goes_on);
}

void SyncerCore::Impl::end_run() {
  ended = true;
  for (const auto& [number, round] : std::exchange(rounds, {})) slots[round.fragment].open_round = 0;  // they hold nothing
  record(nlohmann::json{{"event", "end"}, {"tokens", progress.tokens}});
  log(LogLevel::kInfo, fmt::format("the run has ended after {} tokens (max_tokens = {}), and its weights are final", progress.tokens,
                                   settings.max_tokens));
  for (const auto& [id, session] : sessions) {
    if (session.control == 0 || session.rest || session.steps == 0) continue;
    log(LogLevel::kWarning, fmt::format("learner '{}' did not finish in time, so its last work is not in the final weights",
                                        session.account->learner));
  }
}

std::string SyncerCore::Impl::why_unmerged() const {
  if (paused) return "merging is paused by an order";
  if (shutdown_at) return "the syncer is stopping";
  if (settings.mode == Mode::kLockstep && !last_rounds_are_due()) return "in lockstep its rounds wait for learners that make no steps";
  return fmt::format("fewer than min_quorum = {} learners are training or have finished", settings.min_quorum);
}

void SyncerCore::Impl::answer_stays() {
  if (!somebody_stays()) return;
  const bool moving = !ended && work_is_moving();
  if (budget_spent() && !ended && !paused && !shutdown_at) {
    if (moving || !run_is_ending()) return;
    end_run();
  }
  const bool scheduled = !ended && schedule_runs();
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || !session.stay || !session.let_go || (moving && !scheduled)) continue;
    const Account& account = *session.account;
    bool held = false;
    for_each_held([&](const Contribution& one) { held = held || one.incarnation == account.incarnation; });
    // While others train there is always a newer version, so the one with its own work will do.
    bool back = true;
    for (FragmentId p = 0; p < session.fragments() && back; ++p) {
      if (slots[p].state) back = session.adopted[p] >= (scheduled ? account.merged_in[p] : slots[p].state->version);
    }
    if (!back || (held && scheduled)) continue;
    session.stay.reset();
    send(session.control, MessageType::kFinishAck, &session, held && !ended ? why_unmerged() : std::string(), 0, session.steps,
         ended ? kFinishSettled | kFinishRunEnded : kFinishSettled);
  }
}

}  // namespace diloco
