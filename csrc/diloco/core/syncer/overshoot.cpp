#include "diloco/core/syncer/overshoot.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <string>

namespace diloco::syncer_core {

// With noise alone, successive steps have a cosine of about -0.5 at the least.
bool Overshoot::Swing::diverges(const float* before, const float* after, std::uint64_t numel) {
  constexpr std::uint64_t kSample = 256, kTooFew = 16, kPrime = 2654435761;  // a stride that visits all rows and columns
  constexpr double kReversed = -0.8, kGrowth = 2.0;
  constexpr unsigned kWhileGrowing = 4, kWhileSteady = 12;
  if (numel < kTooFew) return false;
  step_.resize(std::min(numel, kSample));
  double squares = 0.0, product = 0.0;
  for (std::size_t i = 0; i < step_.size(); ++i) {
    const std::uint64_t at = i * kPrime % numel;
    const double step = after[at] - before[at];
    squares += step * step;
    product += step * step_[i];
    step_[i] = static_cast<float>(step);
  }
  reversals_ = product < kReversed * std::sqrt(squares * squares_) ? reversals_ + 1 : 0;
  squares_ = squares;
  if (reversals_ == 0) first_squares_ = squares;
  return reversals_ >= kWhileGrowing && squares > first_squares_ * (reversals_ >= kWhileSteady ? 1.0 : kGrowth * kGrowth);
}

void Overshoot::watch(FragmentId p, const FragmentState& next) {
  if (settings().trigger == Trigger::kArrival) return;  // learners with different data pull to and fro by design
  const std::vector<Segment>& segments = fragments_[p].contribution.segments;
  const auto* before = reinterpret_cast<const float*>(fragments_[p].state->theta->data());
  const auto* after = reinterpret_cast<const float*>(next.theta->data());
  std::vector<Swing>& swings = swings_[p];
  swings.resize(segments.size());
  for (std::size_t i = 0; i < segments.size(); ++i) {
    const Segment& segment = segments[i];
    if (!segment.buffer && swings[i].diverges(before + segment.element_offset, after + segment.element_offset, segment.numel)) warn(p, i);
  }
}

void Overshoot::warn(FragmentId p, std::size_t segment) {
  constexpr Seconds kAgainS = 600.0;
  const FragmentSlot& slot = fragments_[p];
  const auto iso = std::ranges::find(slot.iso.tensors, segment, &IsoPlan::Tensor::segment);
  const bool amplified = iso != slot.iso.tensors.end() && slot.iso.factors(*iso).gain > 1.0F;
  const bool averaged = !amplified && settings().outer_optimizer == OuterKind::kSgd && settings().outer_lr <= 1.0;
  if (averaged || now() < quiet_until_) return;  // an average cannot overshoot, so the learners themselves swing
  quiet_until_ = now() + kAgainS;
  const std::string remedy = amplified
                                 ? "The isotropic merge amplifies this tensor: set iso_gain = 1, or average it through merge_overrides"
                                 : fmt::format("Lower outer_lr to {:g}", settings().outer_lr / 2);
  log(LogLevel::kWarning, "outer-step-diverges",
      fmt::format("the outer step diverges on '{}': for several rounds it has overshot, and the learners have "
                  "moved the weights back. {}",
                  fragments_.layout()->tensors[slot.contribution.segments[segment].tensor].name, remedy));
}

}  // namespace diloco::syncer_core
