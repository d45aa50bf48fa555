#include "diloco/core/learner/boundaries.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::learner_core {

void Boundaries::on_boundary(const Boundary& boundary) {
  say_over_budget();
  ++counters().steps;
  ++counters().clock;
  counters().tokens += boundary.tokens;
  counters().largest_step = std::max(counters().largest_step, boundary.tokens);
  counters().lr = boundary.lr;
  emit(Progress{tokens()});
  if (!island()) adoptions_.cut_at(counters().colour_met);
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    // Without weights yet it expects nothing: it would hold for who waits for it.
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
    for (auto& link : links_) links_.report(link);  // the syncer opens the round at this clock while we hold
  }
  if (lead_.has_plan())
    lead_.adopt_planned();
  else
    on_recheck();
}

void Boundaries::on_recheck() {
  for (FragmentId p = 0; p < fragments_.size() && settings().mode == Mode::kLockstep && !context().finish_by(); ++p) say_idle(p);
  // Asked for work of a clock it has passed, and without any, it makes some first: others may hold until it has answered.
  // So nobody holds for ever: what the learner with the smallest clock holds for, all others have passed.
  const bool owes_a_step = std::ranges::any_of(fragments_, [this](const LearnerFragment& fragment) {
    return fragment.pull && fragment.pull->clock <= clock() && tokens() <= fragment.ledger.from();
  });
  holding_ = must_finish();
  for (FragmentId p = 0; p < fragments_.size() && !owes_a_step; ++p) holding_ = holding_ || must_hold(p);
  say_holding();
  for (FragmentId p = 0; p < fragments_.size() && holding_ && context().finish_by(); ++p) {
    if (fragments_[p].pull && tokens() <= fragments_[p].ledger.from()) fragments_.miss(p);  // no step will come that it could wait for
  }
  if (island()) return;  // orders() tells all ranks
  if (!holding_) return adoptions_.adopt_ready(/*at_once=*/false);
  adoptions_.check_carry();
  // Rounds that are late (of who has just joined, after a restart of the syncer, for want of memory) go on meanwhile:
  // those waited for may not open before them.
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

void Boundaries::say_over_budget() {
  constexpr std::uint64_t kSayAt = 8;  // a loop that looks at the budget may still make a step or two
  if (!context().budget_spent() || ++steps_over_budget_ != kSayAt) return;
  log(LogLevel::kWarning, "over-budget",
      fmt::format("the run's budget of max_tokens = {} is spent and this learner keeps training, so its updates may be "
                  "dropped. Leave the loop when optimizer.finished is true, then call close(finish=True)",
                  settings().max_tokens));
}

// Lockstep: a window of steps without tokens has nothing to send, and the round must not wait for it. What those steps changed
// travels with the next tokens.
void Boundaries::say_idle(FragmentId p) {
  LearnerFragment& fragment = fragments_[p];
  const bool asked = fragment.pull && fragment.pull->clock <= clock() && links_.of(p).up();
  if (!asked || tokens() > fragment.ledger.from() || steps() <= std::max(fragment.ledger.from_steps(), fragment.idle_at)) return;
  fragment.idle_at = steps();
  fragments_.miss(p, kMissIdle);
}

// Not with poison in the weights: the round waits for what is done from clean ones, at the next boundary.
bool Boundaries::must_hold(FragmentId p) const {
  const LearnerFragment& fragment = fragments_[p];
  const bool here = fragment.ready && !island();  // in an island it is here when all ranks have it
  return settings().mode == Mode::kLockstep && links_.serves(links_.of(p), p) && adoptions_.adopts_on_schedule(fragment) && !here &&
         !fragment.readopt && !context().out() && !context().closing() && !context().finish_by() && context().asked_to_finish() == 0.0 &&
         !context().budget_spent();
}

// As long as a syncer is there that may still ask or answer. One that is away would have to recover first, so only a learner that
// stays gives a lost connection a moment. It waits longer for one shard among several, since the others have counted its work, and
// for the syncer of a launch, which is restarted.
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

// What training stands still for, once it has lasted, and then every so often.
void Boundaries::say_holding() {
  if (!stands_still_.due(holding_ && !context().finish_by(), now())) return;
  const auto away = std::ranges::find_if(links_, [](const ShardLink& link) { return !link.up(); });
  log(LogLevel::kWarning, "learner-waits",
      fmt::format("in lockstep, waiting for {}: {}", holding_for(),
                  away != links_.end()
                      ? fmt::format("the {} is away", links_.name_of(*away))
                      : fmt::format("other learners have not done their part of it, or fewer than min_quorum = {} are here "
                                    "(`diloco status` says which)",
                                    settings().min_quorum)));
}

}  // namespace diloco::learner_core
