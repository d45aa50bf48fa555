#include "diloco/core/learner/adoptions.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

namespace diloco::learner_core {

namespace {

std::uint64_t merged_of(const MergedTable& table, Incarnation incarnation) {
  for (const auto& [who, to] : table) {
    if (who == incarnation) return to;
  }
  return 0;
}

// Whether this version directly follows the adopted one, and either contains this learner's work or comes from a restarted syncer. The
// learner has then missed no round, however long this one took.
bool is_in_step(const Settings& settings, const LearnerFragment& fragment, const ReadyImage& image, const AdoptPlan& how) {
  const bool new_epoch = image.version.epoch > fragment.adopted.epoch;
  return settings.max_carry_steps == 0 && (how.merged || new_epoch) && image.version.n == fragment.adopted.n + 1;
}

// Whether the run has had fewer rounds without this learner's work than the default limit has syncs. Slow links can stretch so few rounds
// over any number of steps, and a joiner that fills a shared link does that to all learners.
bool has_missed_few(const Settings& settings, const LearnerFragment& fragment, const ReadyImage& image, const AdoptPlan& how) {
  if (settings.max_carry_steps != 0 || image.version.epoch != fragment.work_began_at.epoch) return false;
  const std::uint64_t began = how.merged ? how.merged->staged.base.n : fragment.work_began_at.n;
  return image.version.n - began < settings.carry_limit_steps() / settings.sync_every;
}

}  // namespace

// For a consistent snapshot, a learner must record its state before it acts on anything that was sent after the snapshot began. It acts on
// the syncer's messages only by adopting, so it records before that. Before its first step it has nothing to record.
void Adoptions::record_snapshot(std::uint32_t wanted) {
  if (wanted <= counters().colour) return;
  counters().colour = wanted;
  if (steps() == 0) return;
  Cut cut{wanted, tokens(), {}};
  for (const LearnerFragment& fragment : fragments_) {
    Cut::Work& work = cut.fragments.emplace_back(Cut::Work{fragment.adopted, fragment.ledger.from(), {}});
    for (const SentImage& sent : fragment.ledger.sent()) {
      const StagedImage& copy = *sent.staged.image;
      if (sent.staged.from == fragment.ledger.from()) work.sent.push_back({sent.steps_at_to, sent.staged.to, copy.bytes});
    }
  }
  emit(std::move(cut));
}

bool Adoptions::adopts_on_schedule(const LearnerFragment& fragment) const {
  return fragment.expecting && clock() >= *fragment.expecting + settings().overlap_steps;
}

bool Adoptions::wants_adoption(FragmentId p) const {
  const LearnerFragment& fragment = fragments_[p];
  const auto& image = island() ? fragment.pending : fragment.ready;
  if (!image || fragment.anchor_sending) return false;
  if (context().finish_by()) return true;  // A learner that is finishing makes no more steps.
  // The version of an earlier, late round is adopted at once, because other learners may be waiting for that.
  if (settings().mode != Mode::kLockstep || !fragment.expecting || image->clock < *fragment.expecting) return true;
  return adopts_on_schedule(fragment);
}

// Whether the unmerged work since `from_steps` is older than max_carry_steps, and must be dropped. After an outage that ended at
// `back_at_step`, its age counts from there, provided that some fragment is delivering that work.
bool Adoptions::is_too_old(std::uint64_t from_steps, std::uint64_t back_at_step) const {
  const auto is_old = [this](std::uint64_t step) { return steps() - step > settings().carry_limit_steps(); };
  const auto delivers = [&](const LearnerFragment& one) { return one.pull || !is_old(one.ledger.sent_steps()); };
  return is_old(from_steps) && (is_old(back_at_step) || std::ranges::none_of(fragments_, delivers));
}

// Drops the unmerged work of all fragments if any would exceed max_carry_steps at its adoption. The samples of dropped work are trained on
// again, so a fragment that kept the work would get it twice.
void Adoptions::check_carry() {
  bool is_exceeded = false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const auto& image = island() ? fragments_[p].pending : fragments_[p].ready;
    if (image && !fragments_[p].readopt && wants_adoption(p) && adoption_of(p, *image).drop == DiscardReason::kCarryLimit)
      is_exceeded = true;
  }
  if (is_exceeded) give_up_work();
  // The syncer notices dropped work only when later work arrives, so a learner that is finishing reports it itself.
  if (!context().finish_by() || !given_up_ || given_up_->to != steps()) return;
  log(LogLevel::kWarning, "work-dropped",
      fmt::format("the last {} steps of this learner are not in the model, because they stayed unmerged for too long, as after an outage",
                  given_up_->to - given_up_->from));
  given_up_.reset();
}

void Adoptions::give_up_work() {
  Steps work{.from = steps(), .to = steps()};
  for (LearnerFragment& fragment : fragments_) {
    if (fragment.readopt || fragment.adopted.none()) continue;
    fragment.readopt = DiscardReason::kCarryLimit;
    work.from = std::min(work.from, fragment.ledger.from_steps());
  }
  given_up_ = work;
  if (std::exchange(said_carry_limit_, true)) return;
  log(LogLevel::kInfo, fmt::format("work that stayed unmerged for more than max_carry_steps = {} is dropped. "
                                   "stats()[\"discarded\"] counts this and later cases",
                                   settings().carry_limit_steps()));
}

AdoptPlan Adoptions::adoption_of(FragmentId p, const ReadyImage& image) const {
  const LearnerFragment& fragment = fragments_[p];
  AdoptPlan how;
  how.formula = formula_of(settings().adopt);
  const std::uint64_t merged_to = merged_of(image.merged, options().incarnation);
  // The weights from before the learner joined are not the run's, so the first version is not blended with them.
  if (how.formula == AdoptFormula::kBlend && fragment.adopted.none()) how.formula = AdoptFormula::kOverwrite;
  // A learner that has trained alone for long would add progress that the run has already made, so it is overwritten. It keeps the few
  // steps that it made while the first version was downloading.
  const bool trained_apart = fragment.adopted.none() && steps() - fragment.ledger.from_steps() > settings().sync_every;
  if (trained_apart && image.version.n > 0) how.formula = AdoptFormula::kOverwrite;
  std::uint64_t from_steps = fragment.ledger.from_steps();
  if (merged_to > fragment.ledger.from()) {
    if (const SentImage* merged = fragment.ledger.copy_until(merged_to)) {
      how.merged = *merged;
      from_steps = merged->steps_at_to;
    } else {
      how.formula = AdoptFormula::kOverwrite;
      how.drop = DiscardReason::kOverwritten;
    }
  }
  // A syncer that lost its state has taken these very weights back, and sends them with a new epoch. The anchor does not change, so the
  // local work is kept under every formula and at any age.
  const bool new_epoch = image.version.epoch > fragment.adopted.epoch;
  const bool renamed = new_epoch && image.version.n == fragment.adopted.n && settings().mode == Mode::kDecoupled;
  // Work that was young enough at the last step does not age while a finishing learner waits for the syncer's request.
  const bool awaits_last_pull = context().finish_by() && links_.of(p).in_step_at == steps();
  const bool in_step = awaits_last_pull || is_in_step(settings(), fragment, image, how) || has_missed_few(settings(), fragment, image, how);
  if (fragment.readopt) {
    how.formula = AdoptFormula::kOverwrite;
    how.drop = fragment.readopt;
    how.reset = fragment.is_poisoned();
  } else if (renamed) {
    how.formula = AdoptFormula::kRebase;
  } else if (how.formula == AdoptFormula::kOverwrite) {
    how.drop = DiscardReason::kOverwritten;
  } else if (how.formula == AdoptFormula::kBlend) {
    how.drop = DiscardReason::kBlended;
  } else if (!fragment.adopted.none() && !in_step && is_too_old(from_steps, new_epoch ? steps() : links_.of(p).back_at_step)) {
    how.formula = AdoptFormula::kOverwrite;
    how.drop = DiscardReason::kCarryLimit;
  }
  return how;
}

void Adoptions::adopt(FragmentId p) {
  record_snapshot(counters().colour_met);  // A snapshot may have begun since the start of this boundary.
  const ReadyImage image = *std::exchange(fragments_[p].ready, std::nullopt);
  adopt_as(p, image, adoption_of(p, image));
}

AdoptFragment Adoptions::action_of(FragmentId p, const ReadyImage& image, const AdoptPlan& how) const {
  AdoptFragment action;
  action.fragment = p;
  action.version = image.version;
  action.take(image.kind, image.bytes);
  action.formula = how.formula;
  action.blend_alpha = static_cast<float>(settings().blend_alpha);
  action.reset_inner_state = how.reset;
  if (how.merged && how.formula == AdoptFormula::kRebase) action.sent = how.merged->staged.image->bytes;
  return action;
}

bool Adoptions::announces(FragmentId p) const {
  return options().prepares && settings().mode == Mode::kDecoupled && steps() > 0 && !context().finish_by() && !fragments_[p].readopt;
}

void Adoptions::prepare(FragmentId p, const ReadyImage& image, const AdoptPlan& how) {
  fragments_[p].prepared_step = steps();
  emit(PrepareAdoption{action_of(p, image, how)});
}

void Adoptions::adopt_as(FragmentId p, const ReadyImage& image, const AdoptPlan& how) {
  LearnerFragment& fragment = fragments_[p];
  const std::uint64_t merged_to = merged_of(image.merged, options().incarnation);
  AdoptFragment action = action_of(p, image, how);
  fragment.prepared_step.reset();

  if (staging_.feedback_bytes(p) > 0) fragment.ledger.commit_residual(merged_to);
  if (merged_to < fragment.ledger.merged_to()) {
    // A syncer that lost its state went on from older weights. Its event log says which merges that undid.
    log(LogLevel::kWarning, "progress-lost",
        fmt::format("fragment {}: the syncer lost what it had merged of this learner after token {}", p, merged_to));
  }
  // The version contains a contribution whose copy is no longer here, so that part cannot be subtracted from the local work.
  const bool copy_is_gone = merged_to > fragment.ledger.from() && !how.merged;
  fragments_.discard(fragment.ledger.take_version(merged_to));
  if (copy_is_gone) {
    log(LogLevel::kWarning, "work-dropped",
        fmt::format("fragment {}: tokens up to {} were merged from a copy that is no longer here; "
                    "the local work since then is dropped",
                    p, merged_to));
    fragments_.drop_local_work(p, DiscardReason::kOverwritten);
  }
  fragment.ledger.forget_copies(
      [&](const SentImage& sent) { return (sent.gone && sent.staged.to <= merged_to) || sent.staged.base.epoch < image.version.epoch; });
  // A restarted syncer has lost the contributions that it held.
  if (image.version.epoch > fragment.adopted.epoch) fragments_.discard(fragments_[p].ledger.shrink_limbo(DiscardReason::kOverwritten));
  if (how.drop) drop(p, *how.drop, how.reset);
  links_.of(p).merged_to = fragments_.merged_to(links_.of(p));
  // The age of unmerged work counts from now in two cases. A restarted syncer requests nothing until it has chosen its weights, so the
  // outage has lasted until now. And a learner that keeps up with some fragments is given time to catch up on the others.
  if (image.version.epoch > fragment.adopted.epoch || is_in_step(settings(), fragment, image, how)) {
    links_.of(p).in_step_at = links_.of(p).back_at_step = steps();
  }
  if (how.merged || how.drop || image.version.epoch != fragment.work_began_at.epoch || tokens() <= fragment.ledger.from()) {
    fragment.work_began_at = image.version;
  }
  fragment.staged.reset();
  fragment.merged_table = image.merged;
  fragment.adopted = image.version;
  fragment.digest = image.digest;
  fragment.adopting = true;
  fragment.expecting.reset();
  counters().clock = std::max(clock(), image.clock);
  links_.of(p).unreported.push_back({p, fragment.adopted});
  ++count_;
  emit(std::move(action));
}

// An island may have planned this adoption before a refusal arrived. Without `reset`, that refusal stays marked, so that the inner
// optimizer state is still cleared later.
void Adoptions::drop(FragmentId p, DiscardReason reason, bool reset) {
  fragments_.drop_local_work(p, reason);
  if (reset || fragments_[p].readopt == DiscardReason::kCarryLimit) fragments_[p].readopt.reset();
  if (reset) staging_.forget_poison();
}

void Adoptions::readopt(FragmentId p, bool reset) {
  LearnerFragment& fragment = fragments_[p];
  drop(p, *fragment.readopt, reset);
  fragment.work_began_at = fragment.adopted;
  fragment.adopting = true;
  AdoptFragment action;
  action.fragment = p;
  action.version = fragment.adopted;
  action.formula = AdoptFormula::kOverwrite;
  action.reset_inner_state = reset;
  if (island()) ++count_;  // The other ranks count it too.
  emit(std::move(action));
}

void Adoptions::adopt_ready(bool at_once) {
  check_carry();
  // All fragments must drop their work at the same step, because each shard infers from its own fragments what the others have lost.
  const auto is_late = [](const LearnerFragment& one) { return one.readopt == DiscardReason::kCarryLimit && one.staging; };
  if (std::ranges::any_of(fragments_, is_late)) return;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const LearnerFragment& fragment = fragments_[p];
    if (fragment.adopting) continue;
    const bool wanted = wants_adoption(p);
    if (wanted && !at_once && announces(p) && fragment.ready && (fragment.staging || fragment.prepared_step != steps() - 1))
      prepare(p, *fragment.ready, adoption_of(p, *fragment.ready));
    else if (wanted && !fragment.staging)
      adopt(p);
  }
  readopt_due();
}

void Adoptions::readopt_due() {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const LearnerFragment& fragment = fragments_[p];
    if (fragment.readopt && !fragment.adopting && !fragment.anchor_sending && !fragment.staging) readopt(p, fragment.is_poisoned());
  }
}

void Adoptions::on_adopts_done() {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    LearnerFragment& fragment = fragments_[p];
    fragment.adopting = false;
    if (fragment.anchor_wanted) uploads_.send_anchor(p);
  }
  // In lockstep, the step was reported before the learner began to wait. Only adoptions are new. They may have raised the clock, so every
  // shard is told.
  const bool news =
      settings().mode == Mode::kDecoupled || std::ranges::any_of(links_, [](const ShardLink& link) { return !link.unreported.empty(); });
  for (auto& link : links_) {
    if (news) links_.report(link);
    uploads_.pump(link);
  }
}

}  // namespace diloco::learner_core
