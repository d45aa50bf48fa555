// What breaks in one learner, and how long it stands still for it. The five parameters of Decoupled DiLoCo's chaos
// experiments (arXiv 2604.21428, section on chaos engineering): mean time between interruptions (MTBI) of a chip, number of
// chips, speed variance (sim/cluster.h: jitter), time to scale down and up, time until what failed comes back.
//
// A failure takes the whole slice that has the chip. Failures are a Poisson process with rate chips / MTBI, while the learner
// trains; one in a stop is part of that stop.
//   elastic      the learner stops for downscale_s and goes on with the slices that are left. A slice that comes back stops
//                it for upscale_s; one that comes back during a stop is taken up at its end, at no cost
//   non-elastic  the learner stops for restart_s and goes on whole, with a spare slice
//
// What can return has been failing for a while at time 0; without returns all slices are there then.
// Pure functions of their arguments and a seed. Times in seconds.
#pragma once

#include <cstdint>
#include <vector>

#include "diloco/base/types.h"

namespace diloco::lab {

// Time until a failed slice comes back, which is exponentially distributed.
struct Repair {
  Seconds mean_s = 600.0;
};

struct Failures {
  double chips = 0.0;  // of this learner
  double slice_chips = 256.0;
  Seconds mtbi_chip_s = 365.25 * 86400.0;
  bool elastic = true;
  Seconds downscale_s = 0.0;
  Seconds upscale_s = 0.0;
  Seconds restart_s = 0.0;
  bool returns = true;  // false: what failed stays away, and nobody stops for it to come back
  Repair repair;

  std::uint64_t slices() const;
  double failures_per_s() const { return chips / mtbi_chip_s; }
};

enum class Doing : std::uint8_t { kTrains, kShrinks, kGrows, kRestarts, kEmpty };  // kEmpty: no slice is left

struct Span {
  TimePoint from_s = 0.0, to_s = 0.0;
  Doing doing = Doing::kTrains;
  std::uint64_t slices = 0;  // that it has
};

// A learner's life: spans without gaps from 0 to the horizon.
struct Timeline {
  std::vector<Span> spans;
  std::uint64_t slices = 0;    // when whole
  std::uint64_t failures = 0;
  Seconds trained_s = 0.0;     // in kTrains
  double work_s = 0.0;         // the same, every second times the share of the slices that are there
};

Timeline sample_timeline(const Failures& failures, Seconds horizon_s, std::uint64_t seed);

// Long-run shares of the time.
struct Expected {
  double training = 1.0;  // in kTrains
  double goodput = 1.0;   // of the work of a learner that is always whole
};
// Fixed point of training = 1 / (1 + rate * (downscale_s + upscale_s * training)): every failure stops the learner once, and
// its return once more if it finds it training. Slices away: (rate * training / slices) * mean_s for each one that is there.
// Without returns the work is averaged over the horizon, in which slices decay.
Expected expected(const Failures& failures, Seconds horizon_s);

// ConfigError, one sentence with the allowed range.
void check(const Failures& failures);

}  // namespace diloco::lab
