// M learners that fail as failures.h says, around the production syncer and learner cores in the virtual cluster
// (sim/cluster.h). A learner that stops makes no steps; its connections and what waits to be merged live on. A step's tokens
// are in proportion to the slices that the learner has then.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/lab/failures.h"
#include "diloco/sim/cluster.h"

namespace diloco::lab {

struct DecoupledLearner {
  Seconds step_s = 1.0;
  double jitter = 0.0;      // a step takes step_s * (1 +- this), uniformly
  Timeline life;            // from time 0; empty: it never fails
};

struct DecoupledRun {
  Settings settings;
  std::vector<DecoupledLearner> learners;
  Seconds horizon_s = 0.0;
  std::uint64_t seed = 1;
};

struct DecoupledResult {
  double goodput = 0.0;         // tokens processed, over those of learners that are there, whole and never stop
  double merged_goodput = 0.0;  // tokens that the syncer has merged (mean over fragments), over the same
  double uptime = 0.0;          // share of the time in which at least one learner trains
  double outer_progress = 0.0;  // advance of the syncer's clock T_K, over the steps of the fastest learner
  std::uint64_t core_events = 0, merges = 0, failures = 0;
  double members = 0.0;         // of a merge, on average
  std::vector<std::string> violations;
};

DecoupledResult run_decoupled(const DecoupledRun& run);

}  // namespace diloco::lab
