#include "diloco/rule/facts.h"

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "diloco/fragment/merge_kinds.h"
#include "diloco/merge/merge.h"

namespace diloco::rule {
namespace {

double weight_of(std::span<const SeenMember> members) {
  double total = 0.0;
  for (const SeenMember& member : members) total += member.weight;
  return total;
}

// A syncer without a disk counts outer steps from 0 again after a restart, so some member must also span half of the run's steps.
bool is_first(const SeenRound& round) {
  const auto covers_run = [&round](const SeenMember& member) { return 2 * member.steps >= round.clock; };
  return round.outer_steps == 0 && std::ranges::any_of(round.members, covers_run);
}

// The first learner to find a restarted syncer is not alone, because the others may be on their way.
bool is_alone(const SeenRound& round, std::size_t sharing, const RuleState& state) {
  if (std::max({round.members.size(), sharing, state.learners, round.connected}) > 1) return false;
  return round.uptime >= kRestartS || !round.knows_others;
}

}  // namespace

double width_of(const Layout& layout, const Settings& settings) {
  for (const std::size_t dimensions : {2, 0}) {
    double elements = 0.0, sum = 0.0;
    for (const TensorSpec& tensor : layout.tensors) {
      if (tensor.shape.size() < dimensions || tensor.buffer || is_floored_table(tensor, settings)) continue;
      const MatrixStack stack = MatrixStack::of(tensor.shape);
      const auto size = static_cast<double>(tensor.numel());
      elements += size;
      sum += size * (dimensions == 0 ? std::sqrt(size) : static_cast<double>(std::min(stack.rows, stack.columns)));
    }
    if (elements > 0.0) return sum / elements;
  }
  return 0.0;
}

RunFacts with_learners(RunFacts run, std::span<const SeenLearner> learners) {
  std::size_t orthogonal = 0;
  for (const SeenLearner& learner : learners) {
    if (!learner.has_stepped && !learner.momentum) continue;
    ++run.learners;
    run.idle += (!learner.has_stepped && run.clock > 1) || learner.lags;  // All may be about to make the run's first step.
    orthogonal += learner.orthogonal;
    run.has_optimizer = run.has_optimizer || learner.momentum.has_value();
    run.shuns_momentum = run.shuns_momentum || learner.momentum.value_or(1.0) <= kLittleMomentum;
    run.stride = std::max(run.stride, std::min(learner.stride, 1.0));
    run.announced_stride = std::max(run.announced_stride, std::min(learner.peak_stride, 1.0));
  }
  run.orthogonal = orthogonal > 0 && 2 * orthogonal >= run.learners;
  return run;
}

// The absent learners' work is merged in a later round. If this round made a full outer step, their part of it would be applied twice.
double share_of(const Settings& settings, double members_weight, std::uint64_t steps, std::span<const Absentee> absent) {
  double missing = 0.0;
  for (const Absentee& learner : absent) {
    // Of its unmerged steps, no more count than it makes while the members make theirs.
    const std::uint64_t per_step = std::max<std::uint64_t>(1, learner.tokens_per_step);
    const std::uint64_t counted = std::clamp<std::uint64_t>(learner.unmerged_tokens / per_step, 1, steps);
    missing += contribution_weight(settings.weights, counted * per_step, counted, 0.0, 0);
  }
  return members_weight > 0.0 ? members_weight / (members_weight + missing) : 1.0;
}

double lag_discount(std::uint64_t versions_behind) {
  const double age = 1.0 + static_cast<double>(std::max<std::uint64_t>(versions_behind, 1));
  return 1.0 / (age * age * age);
}

// A round may include a learner that still pauses.
std::size_t LastStep::sharing(const SeenRound& round) {
  const auto any = [&round](bool SeenMember::* flag) { return std::ranges::any_of(round.members, flag); };
  const bool is_last = any(&SeenMember::finished) && !any(&SeenMember::makes_steps);
  if (is_last && std::ranges::all_of(round.members, &SeenMember::resumed)) return std::max(latest_, round.members.size());
  const bool is_whole = round.others_with_more == 0 && !any(&SeenMember::has_more);
  const std::size_t so_far = is_whole ? learners_ : std::max(learners_, round.members.size() + round.others_with_more);
  const std::size_t sharing = is_last ? so_far : 0;
  learners_ = is_whole ? 0 : sharing;
  latest_ = std::max(sharing, round.members.size());
  return sharing;
}

RoundFacts facts_of(const Settings& settings, const RuleState& state, const SeenRound& round, std::size_t sharing) {
  RoundFacts facts{.fragment = round.fragment,
                   .share = round.share,
                   .is_first = is_first(round),
                   .is_alone = is_alone(round, sharing, state),
                   .shares_last_step = sharing > 0,
                   .is_addition = sharing > 0 && std::ranges::all_of(round.members, &SeenMember::resumed),
                   .agreement = round.agreement};
  if (sharing > 0) facts.share = std::min(round.share, static_cast<double>(round.members.size()) / static_cast<double>(sharing));
  const double total = weight_of(round.members);
  if (total <= 0.0) return facts;

  const double largest = std::ranges::max(round.members, {}, &SeenMember::weight).weight;
  double squares = 0.0;
  facts.rate_scale = 0.0;
  facts.steps = std::numeric_limits<double>::infinity();
  for (const SeenMember& member : round.members) {
    if (member.weight <= 0.0) continue;
    const double weight = member.weight / total;
    facts.momentum_lags = facts.momentum_lags || (member.has_momentum && !(member.scalable && scales_inner(settings)));
    squares += weight * weight;
    facts.rate_scale += weight * member.rate_scale;
    if (member.weight >= kNegligibleWeight * largest) facts.steps = std::min(facts.steps, static_cast<double>(member.steps));
  }
  facts.members = 1.0 / squares;
  return facts;
}

std::optional<double> speed_of(std::span<const SeenMember> members) {
  const double total = weight_of(members);
  double speed = 0.0;
  for (const SeenMember& member : members) {
    if (member.weight > 0.0) speed += member.weight / total * member.norm / (static_cast<double>(member.steps) * member.rate_scale);
  }
  return total > 0.0 && std::isfinite(speed * speed) ? std::optional(speed) : std::nullopt;
}

}  // namespace diloco::rule
