// Connects the syncer to rule/rule.h. It gathers the facts, asks the rule, and puts the answers into force: the interval and the
// downlink's bit rate in the FragmentTable, each uplink's bit rate in its session, the inner scale in the Context, and the outer step in
// the job. It owns the rule's state, and reads the Pacer and the SyncRate.
#pragma once

#include <algorithm>
#include <cstddef>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>

#include "diloco/core/syncer/pacer.h"
#include "diloco/rule/facts.h"

namespace diloco::syncer_core {

class Fitter : Component {
 public:
  Fitter(const Component& base, Pacer& pacer, const SyncRate& rate) : Component(base), pacer_(pacer), rate_(rate) {}

  // These restore the rule's state after a restart, from the disk or from a learner's copy. The newest one wins.
  void take_up(const SavedRun& run);
  void recall(const std::string& text);

  // Asks the rule for a new plan if the run's clock has advanced. There is no clock while the run lacks a quorum.
  void follow(std::optional<Clock> clock);
  // Asks the rule for the outer step of a round that has closed, and writes it into the job.
  void apply_to(MergeJob& job, Round& round);
  // Adds to the event of a merge where it differed from the settings, so that it can be replayed.
  void describe(const Round& round, nlohmann::json& line) const;

  // The gain of the leading directions in the last round, if the rule has adapted its step.
  std::optional<double> extrapolation() const { return extrapolation_; }
  // The number of learners that the inner step is scaled for. It includes those that may only be restarting.
  std::size_t learners() const { return stored_.state.learners - std::min(run_.idle, stored_.state.learners); }
  std::map<std::string, std::string> values() const;
  // The interval in steps that the run has once it is no longer young.
  std::uint32_t sync_every() const;

 private:
  void plan(Clock clock);
  void keep(rule::RuleState state);
  void record_values();
  void measure_model();
  double in_steps(Seconds time);
  rule::RunFacts measure_run(Clock clock);
  rule::RoundFacts measure_round(const MergeJob& job, const Round& round);

  Pacer& pacer_;
  const SyncRate& rate_;
  rule::StoredState stored_;
  rule::RunFacts run_;  // of the last plan
  std::size_t measured_tensors_ = 0;
  std::map<FragmentId, double> speeds_;  // the norm of each fragment's last updates per step, at the script's own learning rate
  std::map<FragmentId, rule::LastStep> last_steps_;
  std::optional<double> extrapolation_;
  std::map<std::string, std::string> recorded_;
};

}  // namespace diloco::syncer_core
