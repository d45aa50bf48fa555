// The rule of preset = auto: how often learners sync, how they scale their inner step, and how long the outer step is.
//
// plan() and step() are pure functions from the settings, the facts and the state to numbers and the next state. To try another rule,
// change these two. docs/design/rule.md has them as pseudocode, and constants.h has their constants. facts.h and agreement.h make the facts
// from what the syncer observes, and inner.h has the part that learners compute.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/base/settings.h"
#include "diloco/rule/constants.h"
#include "diloco/rule/scope.h"
#include "diloco/rule/state.h"

namespace diloco::rule {

// What one shard knows of the run. A stride is how far an inner step can move a weight at the script's own rate, and is 0 if unknown.
struct RunFacts {
  Clock clock = 0;
  TimePoint now = 0.0;
  std::size_t learners = 0;       // that are connected
  std::size_t idle = 0;           // of those, the ones that have made no step yet, or whose links are too slow for their work to count
  bool has_optimizer = false;     // Some learner has found a torch optimizer.
  bool orthogonal = false;        // At least half of the learners use Muon or a relative.
  bool shuns_momentum = false;    // Some learner's script has chosen little momentum or none.
  double stride = 0.0;            // the longest of any learner at present
  double announced_stride = 0.0;  // at the top of the schedule, as a scheduler announces it
  double speed = 0.0;             // how far the weights have really moved per step, as a root mean square
  double width = 0.0;             // the mean of the matrices' shorter sides
  // The steps that one sync of the model takes without entropy coding, on the slowest link that rounds wait for, and to merge.
  double up_steps = 0.0, down_steps = 0.0, merge_steps = 0.0;
  double joining_steps = 0.0;  // that the model takes in f32, on the slowest link of a learner that is joining late
};

// What a round of one fragment holds.
struct RoundFacts {
  FragmentId fragment = 0;
  double members = 1.0;             // as many equal ones as average the noise equally well
  double share = 1.0;               // the members' part of the weight of a complete round
  double steps = 0.0;               // the fewest that a member has made, leaving out members with hardly any weight
  double rate_scale = 1.0;          // the factor that the members apply to their inner rate
  bool momentum_lags = false;       // Some member may have an inner momentum that is not shortened.
  bool is_first = false;            // It is the fragment's first round in the run.
  bool is_alone = false;            // The run has one learner, and expects no other.
  bool shares_last_step = false;    // Its members have finished, and others have updates from the same weights to come.
  bool is_addition = false;         // It only adds a few steps to the last outer step, after all learners had finished.
  std::optional<double> agreement;  // See agreement.h.
};

// The numbers of one outer step, which the event log records. The gains and floors are those of the isotropic merge, and `lr` multiplies
// them. With Nesterov's momentum, theta <- theta - lr * (g + momentum * m) + retraction * (the previous m), where g includes `share`.
struct StepNumbers {
  double share = 1.0;
  double lr = 1.0, momentum = 0.0, retraction = 0.0;
  double gain = 1.0, floor = 1.0, table_gain = 1.0, table_floor = 1.0;
  std::optional<double> extrapolation;  // the gain of the leading directions, if the rule has adapted this step
};

struct PlanResult {
  std::uint32_t interval = 0;  // in steps, from now on
  RuleState state;             // It has the codecs and the inner scale too.
};

struct StepResult {
  StepNumbers outer;
  RuleState state;
};

// Call it whenever the run's clock has advanced, and before the first step.
PlanResult plan(const Settings& settings, const RunFacts& run, RuleState state);
// Call it for every round, with the facts of the last plan.
StepResult step(const Settings& settings, const RunFacts& run, const RoundFacts& round, RuleState state);

// For a learner whose uplink takes so many steps for one sync without entropy coding.
kernels::Coarseness uplink_coarseness(const Settings& settings, const RuleState& state, double steps);
// The most that the rule would choose on any link.
kernels::Coarseness coarsest_up(const Settings& settings);
kernels::Coarseness coarsest_down(const Settings& settings);
// The interval of a long run.
std::uint32_t sync_every(const Settings& settings, const RuleState& state);
// How long rounds wait for one sync, if the slower half of the links need `links_s` for it. It is 0 if the user has set the interval.
Seconds stretched_interval_s(const Settings& settings, Seconds step_s, Seconds links_s);
// The present values of the settings that is_fitted(). Those of the outer step are for a complete round whose factor is 1.
std::map<std::string, std::string> fitted_values(const Settings& settings, const RunFacts& run, const RuleState& state);
// How many times the script's stride fits into the trust region. It is 0 while the top of the schedule is not known.
double room(const Settings& settings, const RunFacts& run, const RuleState& state);

}  // namespace diloco::rule
