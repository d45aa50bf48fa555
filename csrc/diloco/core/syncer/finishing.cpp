#include "diloco/core/syncer/finishing.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

void Finishing::on_finish(Session& session, const Header& header) {
  session.account->finished = true;
  session.finish.announced_ = true;
  session.finish.acknowledged_ = false;
  session.finish.owed_.clear();
  const Account& account = *session.account;
  const RunProgress claim = RunProgress::of(account.tokens - write_offs_.overdue_tokens(account), header.others_tokens);
  if (claim.reached(settings().max_tokens)) session.finish.claim_ = claim.tokens;
  if ((header.flags & kFinishStays) != 0) session.finish.stay_ = {now(), static_cast<double>(header.offset) / 1000.0};
  for (FragmentId p = 0; p < session.fragments() && !budget_.ended(); ++p) {
    if (fragments_.owns(p)) session.finish.owed_.insert(p);
  }
}

// Another shard, or an earlier incarnation of this one, may have heard more of a learner that was killed. The budget must be spent here if
// the learners find it so. One learner's word is enough for a small difference, and a leap needs that of all who have trained.
void Finishing::count_claims() {
  // After a restart, learners that are still returning would bring the claimed tokens once more.
  if (epoch() > 1 && fragments_.without_weights() > 0) return;
  const auto lacking = [this](std::uint64_t claim) { return claim - std::min(claim, context().counted().tokens); };
  std::optional<std::uint64_t> agreed;
  for (const Session& session : sessions_.live()) {
    const std::uint64_t claim = session.finish.claim_;
    if (!budget_.is_leap(lacking(claim))) context().progress().add(lacking(claim));
    if (session.account->tokens > 0) agreed = std::min(agreed.value_or(claim), claim);
  }
  context().progress().add(lacking(agreed.value_or(0)));
}

// If its claim is right, the others finish within a step, and it should get the final weights with them.
bool Finishing::awaits_witnesses(const Session& session) const {
  constexpr Seconds kWitnessesS = 30.0;
  const Seconds patience = std::max(kWitnessesS, stall_after_s(session.pace.step_s()));
  const auto& stay = session.finish.stay();
  return stay && !budget_.spent() && RunProgress{session.finish.claim_}.reached(settings().max_tokens) &&
         now() < stay->since + std::min(patience, stay->limit_s / 2) && schedule_runs();
}

void Finishing::collect_rest() {
  for (Session& session : sessions_.live()) {
    if (!session.finish.announced() || session.finish.acknowledged()) continue;
    std::erase_if(session.finish.owed_, [&](FragmentId p) { return !owes(session, p); });
    for (const FragmentId p : session.finish.owed_) {
      Round* round = rounds_.find(fragments_[p].open_round);
      if ((round && round->phase != RoundPhase::kCollecting) || !collector_.eligible(session, p, session.pace.clock())) continue;
      if (!collector_.pull(session, p, round ? round->id : 0, session.pace.clock())) break;
      if (!round) continue;
      round->pulled.insert(session.account->learner);  // which may have brought an earlier part already
      round->waiting.insert(session.id);
    }
    if (!session.finish.owed_.empty()) continue;
    session.finish.acknowledged_ = true;
    send(session.control, MessageType::kFinishAck, &session, {}, 0, session.pace.steps());
    if (!session.finish.stay() || !session.whole || settings().trigger != Trigger::kArrival) continue;
    for (FragmentId p = 0; p < fragments_.size(); ++p) {  // it has only been sent the versions that its own work made
      if (fragments_[p].state) publisher_.queue_image(session, p);
    }
    publisher_.pump(session);
  }
}

// A learner that has left cannot send its work again, so a syncer that stops merges that first.
void Finishing::open_last_rounds() {
  if (context().paused() || budget_.ended() || settings().trigger == Trigger::kArrival) return;
  if (!context().shutdown_at() && !last_rounds_are_due()) return;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (fragments_[p].state) open_last_round(p);
  }
}

void Finishing::answer_stays() {
  if (!sessions_.somebody_stays()) return;
  const bool moving = !budget_.ended() && work_is_moving();
  if (budget_.spent() && !budget_.ended() && !context().paused() && !context().shutdown_at()) {
    if (moving || !budget_.run_is_ending()) return;
    end_run();
  }
  const bool scheduled = !budget_.ended() && schedule_runs();
  for (Session& session : sessions_.live()) {
    if (!session.finish.stay() || !session.finish.acknowledged() || (moving && !scheduled) || awaits_witnesses(session)) continue;
    const Account& account = *session.account;
    bool held = false;
    rounds_.for_each_held([&](const Contribution& one) { held = held || one.incarnation == account.incarnation; });
    if ((held && (scheduled || lockstep_goes_on())) || (!scheduled && !round_weights())) continue;
    // While others train there is always a newer version, so the one with its own work will do.
    bool back = true;
    for (FragmentId p = 0; p < session.fragments() && back; ++p) {
      if (fragments_[p].state) back = session.adopted[p] >= (scheduled ? account.merged_in[p] : fragments_[p].state->version);
    }
    if (!back) continue;
    session.finish.stay_.reset();
    if (!held && !budget_.ended()) write_offs_.on_settled(account);
    send(session.control, MessageType::kFinishAck, &session, held && !budget_.ended() ? why_unmerged() : std::string(), 0,
         session.pace.steps())
        .flags = budget_.ended() ? kFinishSettled | kFinishRunEnded : kFinishSettled;
  }
}

// A lossy downlink leaves the learners near the weights here, and later rounds would make up for it. Now that nobody trains, the
// weights become what the learners hold, so that an export equals their model. False until that is stored.
bool Finishing::round_weights() {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    FragmentSlot& slot = fragments_[p];
    if (!slot.state || std::exchange(rounded_[p], slot.version()) == slot.version()) continue;
    auto rounded = rounded_to_image(*slot.state, slot.image_layout, slot.image.bytes);
    if (!rounded) continue;
    slot.state = std::move(rounded);
    record(nlohmann::json{{"event", "rounded"}, {"fragment", p}, {"version", to_json(slot.version())}});
    if (settings().sends_changes()) continue;  // Every version is stored as its shadow.
    storing_[p] = slot.version();
    publisher_.persist(p, {slot.state, {}, slot.clock, slot.round});
  }
  return storing_.empty();
}

// The state directory has the shadows. So a download and a replay give the same weights, however the learners have left.
void Finishing::rest_on_shadows() {
  if (options().keeps_state && settings().sends_changes() && rounds_.all_are_collecting()) round_weights();
}

bool Finishing::on_persisted(const Persisted& stored) {
  const auto awaited = storing_.extract(stored.fragment);  // a newer version may have taken its place
  return awaited && awaited.mapped() == stored.version;
}

// Whether work of the learner on the fragment is still to come. What is being screened may be refused; and if a merge under way
// has an earlier part, whatever begins with that part will be.
bool Finishing::owes(const Session& session, FragmentId p) const {
  const Account& account = *session.account;
  if (session.pulls.has(p)) return true;
  if (account.merged_to[p] >= account.tokens) return false;
  if (rounds_.is_screening(account, p)) return true;
  for (const auto& [number, round] : rounds_.all()) {
    for (const auto& member : round.members) {
      if (round.fragment == p && member.incarnation == account.incarnation) return member.begin.to < account.tokens;
    }
  }
  return !account.has_delivered_all(p);
}

bool Finishing::schedule_runs() const {
  return !context().paused() &&
         std::ranges::any_of(sessions_.all(), [this](const auto& entry) { return sessions_.makes_steps(entry.second); }) &&
         sessions_.clock_now();
}

// In lockstep a learner that evaluates or saves between two steps is waited for, also by those that have finished.
bool Finishing::lockstep_goes_on() const {
  constexpr Seconds kLongestPauseS = 300.0;
  if (settings().mode != Mode::kLockstep || budget_.ended() || context().paused() || context().shutdown_at()) return false;
  return std::ranges::any_of(sessions_.live(), [this](const Session& session) {
    const TimePoint awaited_until = std::max(session.pace.last_step() + kLongestPauseS, session.pace.stalls_at());
    return !session.finish.announced() && session.pace.steps() > 0 && now() < awaited_until;
  });
}

bool Finishing::last_rounds_are_due() const {
  const auto unfinished = [](const Session& session) { return !session.finish.announced(); };
  if (!sessions_.somebody_stays()) return std::ranges::none_of(sessions_.live(), unfinished);
  if (budget_.spent()) return budget_.run_is_ending();
  if (settings().mode == Mode::kDecoupled) return !schedule_runs();
  return std::ranges::none_of(sessions_.live(), [&](const Session& session) { return unfinished(session) && session.pace.steps() > 0; });
}

// A learner that has trained and finished, and whose work is all merged, has done its part of the quorum. After the budget nobody else
// will come.
std::size_t Finishing::last_quorum(FragmentId p) const {
  const auto done = static_cast<std::size_t>(std::ranges::count_if(ledger_.accounts(), [&](const auto& entry) {
    const Account& account = entry.second;
    const bool is_merged = account.tokens > 0 && !account.mailbox[p] && account.merged_to[p] >= account.tokens;
    return account.finished && is_merged && !ledger_.is_superseded(entry.first);
  }));
  return budget_.spent() || done >= fragments_.quorum_of(p) ? 1 : fragments_.quorum_of(p) - done;
}

void Finishing::open_last_round(FragmentId p) {
  std::size_t members = 0;
  bool wanted = false;
  Clock clock = fragments_[p].opened_at;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    const auto& held = account.mailbox[p];
    if (!held) continue;
    ++members;
    wanted = wanted || account.finished || budget_.run_is_ending();
    clock = std::max(clock, held->begin.clock);
  }
  if (!wanted) return;
  for (const auto& [id, session] : sessions_.all()) {
    if (sessions_.makes_steps(session) && session.has(p) && !session.account->mailbox[p]) ++members;
    if (session.control == 0 || !session.finish.owes(p) || context().shutdown_at()) continue;
    // More is to come. If there is no memory for it, one round at a time makes room.
    if (session.pulls.has(p) || !rounds_.all_are_collecting() || !collector_.eligible(session, p, clock) ||
        memory_.payload_fits(session, p))
      return;
  }
  if (fragments_[p].open_round == 0) {
    if (members < last_quorum(p)) return;
    Round& round = rounds_.add(p, clock, now());
    round.quorum = fragments_.quorum_of(p);
    fragments_[p].opened_at = clock;
    fragments_[p].due = fragments_.next_due_clock(p, clock);
    if (!budget_.spent()) collector_.pull_contributors();
    rounds_.record_opening(round, round.pulled);
  }
  Round& round = rounds_.at(fragments_[p].open_round);
  if (round.phase != RoundPhase::kCollecting) return;
  rounds_.lower_quorum(round, last_quorum(p));
  merging_.check_rounds(sessions_.xi_step());
}

// Something is being delivered or merged, and will end without another step of any learner.
bool Finishing::work_is_moving() const {
  const auto goes_on = [this](const auto& entry) {
    const Round& round = entry.second;
    if (round.phase != RoundPhase::kCollecting) return true;
    const RoundView view = rounds_.view_of(round);
    return (settings().mode == Mode::kDecoupled || budget_.run_is_ending()) && view.complete > 0 && view.waited_for > 0;
  };
  return !rounds_.jobs().empty() || fragments_.without_weights() > 0 || sessions_.somebody_delivers() ||
         std::ranges::any_of(rounds_.all(), goes_on);
}

void Finishing::end_run() {
  budget_.end();
  rounds_.clear();  // they hold nothing
  record(nlohmann::json{{"event", "end"}, {"tokens", context().counted().tokens}});
  log(LogLevel::kInfo, fmt::format("the run has ended after {} tokens (max_tokens = {}), and its weights are final",
                                   context().counted().tokens, settings().max_tokens));
  for (const Session& session : sessions_.live()) {
    if (session.finish.announced() || session.pace.steps() == 0) continue;
    log(LogLevel::kWarning, "finished-late",
        fmt::format("learner '{}' did not finish in time, so its last work is not in the final weights", session.account->learner));
  }
}

std::string Finishing::why_unmerged() const {
  if (context().paused()) return "merging is paused";
  if (context().shutdown_at()) return "the syncer is stopping";
  if (settings().mode == Mode::kLockstep && !last_rounds_are_due()) return "in lockstep its rounds wait for learners that make no steps";
  return fmt::format("fewer than min_quorum = {} learners are training or have finished", settings().min_quorum);
}

}  // namespace diloco::syncer_core
