// The rule by which the setting `fit` adapts the values of preset = auto to a run. docs/design/algorithm.md gives the reasons.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/base/settings.h"
#include "diloco/base/types.h"

namespace diloco {

// What the syncer has measured. Times are in steps, and those of transfers and merges are for one sync of the model.
struct RunTraits {
  std::size_t learners = 0;
  bool orthogonal = false;                  // most of them train with Muon or a relative
  double up_steps = 0.0, down_steps = 0.0;  // in the codecs of the settings, on the slowest link that sets the pace
  double merge_steps = 0.0;
  double interval = 0.0;     // between two rounds of a fragment
  bool has_16_bits = false;  // Such parameters cannot keep what the narrow codec leaves out.
  bool pretrains = false;    // The learning rate is beyond the trust region.
};

// Learners that have gone count for ten more minutes, with their optimizers, because they may only be restarting. Their links do not.
class SteadyTraits {
 public:
  static constexpr Seconds kRestartS = 600.0;

  RunTraits next(RunTraits run, TimePoint now);

 private:
  RunTraits complete_;  // as last measured with nobody missing
  std::optional<TimePoint> short_since_;
};

// The values in force.
struct Fit {
  static Fit of(const Settings& settings);  // with nothing fitted
  // The present values are kept while a measurement stays near their range, so that noise does not change them.
  Fit next(const Settings& settings, const RunTraits& run) const;
  std::map<std::string, std::string> to_map(const Settings& settings) const;  // those that are open to fitting, as settings

  std::uint32_t sync_every = 0;
  bool narrow_up = false, narrow_down = false;
  bool many = false;      // the values are those for many learners
  double interval = 0.0;  // that the outer step is made for
  double outer_lr = 0.0, outer_momentum = 0.0, iso_gain = 0.0;
};

// The factor on a round that is as noisy as one of all learners with so many steps, as after an outage. Updates grow with the root of
// that number, and the gains that suit a usual round would overshoot. That holds for gains that the user has set, too.
double long_round_factor(const Settings& settings, const RunTraits& run, std::uint64_t steps);

// Whether this setting is open to fitting: the user has not set it, and the rule is made for the other settings.
bool is_fitted(const Settings& settings, const std::string& name);
// Whether the rule of core/extrapolation.h applies. It changes all values of the outer step, so the user must have set none of them.
bool extrapolates(const Settings& settings);

}  // namespace diloco
