// Forecasts a run that has no faults. The production cores run in simulated time, on links that their connections share, and exchange
// small stand-ins for the payloads. Nothing is trained or merged, so the cost does not depend on the model's size.
//
// Python has each record as a named tuple in diloco._C_light. A bandwidth of 0 is unlimited.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/wire/control_messages.h"
#include "diloco/wire/record.h"

namespace diloco::forecast {

struct FragmentLoad {
  std::uint64_t matrix_elements = 0;
  std::uint64_t vector_elements = 0;  // They always travel in float32.
  double merge_share = 0.0;           // of the time that merging the whole model takes
  DILOCO_RECORD(FragmentLoad, matrix_elements, vector_elements, merge_share);
};

struct SiteSetup {
  std::uint32_t learners = 1;
  Seconds step_s = 1.0;
  Seconds start_s = 0.0;  // when its learners connect
  double up_bytes_per_s = 0.0, down_bytes_per_s = 0.0;
  Seconds delay_s = 0.0;     // one way, to the network between the sites
  std::uint32_t shards = 0;  // All begin at the first site, and move to their host once that trains.
  Seconds merge_s = 0.0;     // that one of its shards would need for the whole model
  DILOCO_RECORD(SiteSetup, learners, step_s, start_s, up_bytes_per_s, down_bytes_per_s, delay_s, shards, merge_s);
};

struct RunSetup {
  std::vector<control::SettingValue> settings;  // These are the given ones, since the preset chooses the others.
  std::vector<FragmentLoad> fragments;
  std::vector<SiteSetup> sites;
  std::uint64_t steps = 0;                // of all learners together
  Seconds encode_s = 0.0, adopt_s = 0.0;  // that a learner's training waits, for the whole model
  Seconds settle_s = 0.0;                 // from a host's first step until its shards move
  bool in_bf16 = false;
  bool reacts_late = false;  // Learners stage and adopt one step later, as on a GPU or in an island.
  bool orthogonal = false;   // Their optimizer is like Muon.
  DILOCO_RECORD(RunSetup, settings, fragments, sites, steps, encode_s, adopt_s, settle_s, in_bf16, reacts_late, orthogonal);
};

// The rates are those of the run once it has settled, or of its second half if it ends before.
struct SiteOutcome {
  std::optional<Seconds> first_step_s = {};  // There is none if the run ends before the site has the weights.
  double steps = 0.0;                        // of its learners, that are in the model
  double up_bytes_per_s = 0.0, down_bytes_per_s = 0.0;
  double merging = 0.0;                  // the share of the time in which its busiest shard merges
  std::uint64_t contribution_bytes = 0;  // the most that its shards hold
  DILOCO_RECORD(SiteOutcome, first_step_s, steps, up_bytes_per_s, down_bytes_per_s, merging, contribution_bytes);
};

struct RunOutcome {
  Seconds end_s = 0.0;  // when the first site has the final weights
  Seconds sync_s = 0.0;
  double steps_between_syncs = 0.0;  // of a learner, on average
  std::vector<SiteOutcome> sites;
  DILOCO_RECORD(RunOutcome, end_s, sync_s, steps_between_syncs, sites);
};

// Throws ConfigError if the settings are invalid, or if the run could never end with them. Equal setups have equal outcomes.
RunOutcome forecast(const RunSetup& setup);

}  // namespace diloco::forecast
