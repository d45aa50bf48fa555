#include "diloco/core/syncer/overshoot.h"

#include <fmt/format.h>

#include <string>
#include <utility>

#include "diloco/rule/scope.h"

namespace diloco::syncer_core {

std::optional<std::size_t> Overshoot::measure(const MergeJob& job, Round& round) {
  const auto steps = static_cast<double>(round.longest_steps());
  const auto reading = agreements_[round.fragment].next(settings(), *fragments_.layout(), job, steps);
  round.agreement = reading ? std::optional(reading->agreement) : std::nullopt;
  return reading && reading->diverges ? std::optional(reading->most_undone) : std::nullopt;
}

void Overshoot::report(const MergeJob& job, std::size_t segment) {
  constexpr Seconds kAgainS = 600.0;
  const std::string& name = fragments_.layout()->tensors[job.in.segments[segment].tensor].name;
  if (rule::chooses_gains(settings())) {
    if (std::exchange(said_damping_, true)) return;
    return log(LogLevel::kInfo, "preset-choice",
               fmt::format("the learners keep undoing the outer steps on '{}', so the preset shortens those steps", name));
  }
  const bool amplified = job.iso.has(segment) && job.iso.gain > 1.0F;
  const bool averaged = !amplified && settings().outer_optimizer == OuterKind::kSgd && settings().outer_lr <= 1.0;
  if (averaged || now() < quiet_until_) return;  // An average cannot overshoot, so the learners themselves swing.
  quiet_until_ = now() + kAgainS;
  const std::string remedy =
      amplified
          ? "The isotropic merge amplifies this tensor: set iso_gain = 1 (--setting iso_gain=1), or average it through merge_overrides"
          : fmt::format("Lower outer_lr to {0:.3g} (--setting outer_lr={0:.3g})", job.outer.lr / 2);
  log(LogLevel::kWarning, "outer-step-diverges",
      fmt::format("the outer step diverges on '{}': for several rounds it has overshot, and the learners have moved the weights back. {}",
                  name, remedy));
}

}  // namespace diloco::syncer_core
