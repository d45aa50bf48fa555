// Defines the facts of rule.h in terms of what the syncer observes of the model, the learners and a round.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "diloco/fragment/layout.h"
#include "diloco/rule/rule.h"

namespace diloco::rule {

// The mean of the matrices' shorter sides, weighted by size. That of an adapter is its rank. Tables do not count, and vectors count only
// in a model without matrices.
double width_of(const Layout& layout, const Settings& settings);

// A connected learner. The values of its optimizer are those of inner.h.
struct SeenLearner {
  bool has_stepped = false;
  bool lags = false;               // Its links are too slow for its work to count.
  std::optional<double> momentum;  // It is missing if the learner has found no optimizer.
  bool orthogonal = false;
  double stride = 0.0, peak_stride = 0.0;
};
// Fills in what `run` says of the learners and their optimizers.
RunFacts with_learners(RunFacts run, std::span<const SeenLearner> learners);

// A learner that rounds wait for, and whose work a round lacks.
struct Absentee {
  std::uint64_t unmerged_tokens = 0, tokens_per_step = 0;
};
// The members' part of the weight of a complete round, in which the longest contribution has so many steps.
double share_of(const Settings& settings, double members_weight, std::uint64_t steps, std::span<const Absentee> absent);

// The factor on the weight of a contribution from a link that lags, whose base is so many versions old. Such a contribution
// spans several rounds and repeats much of the progress that they have made, so at its full weight it makes the model worse.
double lag_discount(std::uint64_t versions_behind);

struct SeenMember {
  double weight = 0.0, norm = 0.0;
  std::uint64_t steps = 0;
  double rate_scale = 1.0;    // the factor that it applies to its inner rate
  bool has_momentum = false;  // or may have one
  bool scalable = false;      // Its optimizer follows the inner scale.
  bool finished = false;
  bool resumed = false;  // It has trained on after it had finished, as for the last step of a loop.
  bool makes_steps = false;
  bool has_more = false;  // It has not finished, and has work that this round lacks.
};

struct SeenRound {
  FragmentId fragment = 0;
  Clock clock = 0;
  std::uint64_t outer_steps = 0;  // of the fragment, before this round
  double share = 1.0;
  std::optional<double> agreement;
  std::span<const SeenMember> members;
  std::size_t others_with_more = 0;  // unfinished learners that are no members, and have unmerged work
  std::size_t connected = 0;
  bool knows_others = false;  // The run has had another learner than the first member.
  Seconds uptime = 0.0;       // of the syncer
};

// Learners that pause before they finish, as for an evaluation, are merged one after the other. Their updates all began at the same
// weights, so they share one outer step. So do the few steps of a learner that has resumed after them.
// There is one of these for each fragment.
class LastStep {
 public:
  // Returns how many learners share the step of this round, or 0 for an ordinary round.
  std::size_t sharing(const SeenRound& round);

 private:
  std::size_t learners_ = 0;
  std::size_t latest_ = 0;  // the learners of the last outer step
};

// `sharing` is the answer of the fragment's LastStep.
RoundFacts facts_of(const Settings& settings, const RuleState& state, const SeenRound& round, std::size_t sharing);
// The norm of the members' updates per step, at the script's own rate. It is missing if they have no weight, or if it overflows.
std::optional<double> speed_of(std::span<const SeenMember> members);

}  // namespace diloco::rule
