#include "diloco/core/learner/boundaries.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::learner_core {

void Boundaries::on_boundary(const Boundary& boundary) {
  context().train_on();
  warn_if_over_budget();
  ++counters().steps;
  ++counters().clock;
  counters().tokens += boundary.tokens;
  counters().largest_step = std::max(counters().largest_step, boundary.tokens);
  counters().lr = boundary.lr;
  emit(Progress{tokens()});
  if (!island()) adoptions_.record_snapshot(counters().colour_met);
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    // A learner without global weights must not wait for a round, because that round would be waiting for this learner.
    LearnerFragment& fragment = fragments_[p];
    if (!fragment.adopted.none() && links_.serves(links_.of(p), p) && staging_.stages_on_schedule(p)) fragment.expecting = clock();
    // A copy that is no longer refreshed would answer a later pull with old work.
    if (settings().mode == Mode::kDecoupled && !staging_.stages_ahead(p) && !fragment.pull) fragment.staged.reset();
    if (!island()) staging_.stage(p);
  }
}

void Boundaries::on_stages_done(bool late) {
  if (!late) staging_.on_copies_done();
  if (settings().mode == Mode::kLockstep) {
    for (auto& link : links_) links_.report(link);  // The syncer needs this clock to open the round that the learner is about to wait for.
  }
  if (lead_.has_plan())
    lead_.adopt_planned();
  else
    on_recheck();
}

void Boundaries::on_recheck() {
  for (FragmentId p = 0; p < fragments_.size() && settings().mode == Mode::kLockstep && !context().finish_by(); ++p) answer_if_idle(p);
  // A learner that is asked for a contribution and has no unmerged work makes a step instead of waiting, since others may be waiting for
  // its answer. This rules out a deadlock: all others have passed the round that the learner with the smallest clock waits for.
  const bool owes_a_step = std::ranges::any_of(fragments_, [this](const LearnerFragment& fragment) {
    return fragment.pull && fragment.pull->clock <= clock() && tokens() <= fragment.ledger.from();
  });
  holding_ = must_finish();
  for (FragmentId p = 0; p < fragments_.size() && !owes_a_step; ++p) holding_ = holding_ || must_hold(p);
  warn_if_holding();
  for (FragmentId p = 0; p < fragments_.size() && holding_ && context().finish_by(); ++p) {
    // A finishing learner will never have work for this request.
    if (fragments_[p].pull && tokens() <= fragments_[p].ledger.from()) fragments_.miss(p);
  }
  if (island()) return;  // IslandLead::orders() passes the decision to all ranks.
  if (!holding_) return adoptions_.adopt_ready(/*at_once=*/false);
  adoptions_.check_carry();
  // While it waits, the learner still serves late rounds, because the round that it waits for may open only after them. Rounds are late
  // after a join, after a restart of the syncer, or when the syncer is short of memory.
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    LearnerFragment& fragment = fragments_[p];
    if (fragment.pull && !fragment.staging) staging_.stage(p);
    if (!fragment.staging && !fragment.adopting && adoptions_.wants_adoption(p)) adoptions_.adopt(p);
  }
  if (context().finish_by()) adoptions_.readopt_due();
}

std::string Boundaries::holding_for() const {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (must_hold(p)) return fmt::format("fragment {} after version {}", p, to_string(fragments_[p].adopted));
  }
  return {};
}

void Boundaries::warn_if_over_budget() {
  constexpr std::uint64_t kSayAt = 8;  // a loop that looks at the budget may still make a step or two
  if (!context().budget_spent() || ++steps_over_budget_ != kSayAt) return;
  log(LogLevel::kWarning, "over-budget",
      fmt::format("the run's budget of max_tokens = {} is spent and this learner keeps training, so its updates may be "
                  "dropped. Leave the loop when optimizer.finished is true, then call close(finish=True)",
                  settings().max_tokens));
}

// In lockstep, tells the syncer that the steps since the last contribution had no tokens, so that the round does not wait for them. What
// those steps changed is sent with the next tokens.
void Boundaries::answer_if_idle(FragmentId p) {
  LearnerFragment& fragment = fragments_[p];
  const bool asked = fragment.pull && fragment.pull->clock <= clock() && links_.of(p).up();
  if (!asked || tokens() > fragment.ledger.from() || steps() <= std::max(fragment.ledger.from_steps(), fragment.idle_at)) return;
  fragment.idle_at = steps();
  fragments_.miss(p, kMissIdle);
}

// Whether lockstep makes the training thread wait for this fragment's next version. A fragment that must return to its anchor never waits,
// because the round needs a contribution from the step after that.
bool Boundaries::must_hold(FragmentId p) const {
  const LearnerFragment& fragment = fragments_[p];
  const bool here = fragment.ready && !island();  // An island has a version only when all its ranks have it.
  return settings().mode == Mode::kLockstep && links_.serves(links_.of(p), p) && adoptions_.adopts_on_schedule(fragment) && !here &&
         !fragment.readopt && !context().out() && !context().closing() && !context().finish_by() && context().asked_to_finish() == 0.0 &&
         !context().budget_spent();
}

// Whether a finishing learner must keep waiting, because a shard may still request or acknowledge its last work. It does not wait for a
// disconnected shard, unless it stays for the final weights. Then it allows one heartbeat timeout. It waits longer if other shards are up,
// since they have counted its work, or if a launcher will restart the syncer.
bool Boundaries::must_finish() const {
  if (!context().finish_by() || now() >= *context().finish_by() || context().closing() || context().out()) return false;
  const bool run_is_there = std::ranges::any_of(links_, &ShardLink::up);
  return std::ranges::any_of(links_, [&](const ShardLink& link) {
    if (!context().stays()) return link.up() && !link.let_go;
    const bool is_restarted = options().source >= Source::kLaunchedBare && tokens() > 0;
    const bool may_return = is_restarted || (run_is_there && !link.let_go) || now() < link.away_since + settings().heartbeat_timeout_s;
    return !link.settled && (link.up() || (link.ever_joined && may_return));
  });
}

// Logs what training is waiting for, once the wait has lasted a while, and then at intervals.
void Boundaries::warn_if_holding() {
  if (!stands_still_.due(holding_ && !context().finish_by(), now())) return;
  const auto away = std::ranges::find_if(links_, [](const ShardLink& link) { return !link.up(); });
  log(LogLevel::kWarning, "learner-waits",
      fmt::format("in lockstep, waiting for {}: {}", holding_for(),
                  away != links_.end()
                      ? fmt::format("the {} is unreachable", links_.name_of(*away))
                      : fmt::format("other learners have not done their part of it, or fewer than min_quorum = {} are here "
                                    "(`diloco status` says which)",
                                    settings().min_quorum)));
}

}  // namespace diloco::learner_core
