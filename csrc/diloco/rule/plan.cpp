#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "diloco/rule/constants.h"
#include "diloco/rule/rule.h"

namespace diloco::rule {
namespace {

void count_learners(const RunFacts& run, RuleState& state) {
  if (run.learners < state.learners) {
    state.missing_since = state.missing_since.value_or(run.now);
    if (run.now < *state.missing_since + kRestartS) return;
  }
  state.missing_since.reset();
  state.learners = run.learners;
  state.orthogonal = run.orthogonal;
}

// The rule must neither undo a decay nor hurry through a warm-up, so it judges a schedule by its top.
void follow_schedule(const RunFacts& run, RuleState& state) {
  constexpr double kRounding = 1.0 + 1e-6;  // of a rate in 32 bits
  if (run.announced_stride > 0.0 && run.announced_stride != state.announced_stride) {
    state.peak_stride = state.announced_stride = run.announced_stride;
    state.reached_stride = 0.0;
  }
  if (run.stride > kRounding * state.reached_stride && state.reached_stride > 0.0) state.warmed_at = run.clock;
  state.reached_stride = std::max(state.reached_stride, run.stride);
  // Learners may report their stride only once in a round.
  if (run.stride > kRounding * state.peak_stride && state.peak_stride > 0.0) {
    state.rises_until = run.clock + static_cast<Clock>(std::min(2.0 * state.round_steps, 0x1p32));
  }
  state.peak_stride = std::max(state.peak_stride, run.stride);
  if (state.peak_stride == 0.0) state.peak_speed = std::max(state.peak_speed, run.speed);
}

// The finest rounding with which a transfer of so many steps fits into a round.
kernels::Coarseness fitting(double steps, const RuleState& state, kernels::Coarseness coarsest) {
  return steps > 0.0 ? std::min(coarsest, coarseness_for_share(state.round_steps / steps)) : 0;
}

// Each change is logged and sent to all learners, so the noise of a measurement makes none.
void choose_codecs(const Settings& settings, const RunFacts& run, RuleState& state) {
  const auto settle = [](kernels::Coarseness& chosen, kernels::Coarseness wanted, kernels::Coarseness coarsest) {
    const bool has_room = packed_share(wanted) > kMargin * packed_share(chosen);
    if (wanted > chosen + 1 || has_room || wanted == coarsest || wanted == 0) chosen = wanted;
  };
  const kernels::Coarseness down = coarsest_down(settings);
  settle(state.coarse_up, uplink_coarseness(settings, state, run.up_steps), coarsest_up(settings));
  settle(state.coarse_down, is_fitted(settings, "downlink_bits") ? fitting(run.down_steps, state, down) : down, down);
}

// A run may be short, so its interval grows with its age. It leaves the merger room, and slow links stretch it. Syncs in int4 leave a
// joining learner seven eighths of its link, for the weights and a donor's state.
std::uint32_t choose_interval(const Settings& settings, const RunFacts& run, RuleState& state) {
  const bool wants_half = static_cast<double>(state.learners) >= kManyLearners || state.orthogonal;
  const bool has_room = 2.0 * run.merge_steps * (state.halved ? 1.0 : kMargin) <= settings.sync_every;
  state.halved = is_fitted(settings, "sync_every") && wants_half && has_room;
  const std::uint32_t longest = sync_every(settings, state);
  if (!is_fitted(settings, "sync_every") || !run.has_optimizer) return longest;
  const Clock by_age = std::bit_floor(static_cast<Clock>(static_cast<double>(run.clock) / kSyncsPerDoubling));
  const Clock for_joiner = std::bit_ceil(static_cast<Clock>(std::ceil(std::min<double>(run.joining_steps, longest))));
  const double wanted = std::max(static_cast<double>(std::max(by_age, for_joiner)), std::ceil(kMargin * run.merge_steps));
  return static_cast<std::uint32_t>(std::min<double>(wanted, longest));
}

// One step of M learners stands for M steps of the script. Each new value may recompile an optimizer, so the values are coarse.
InnerScale scale_inner(const Settings& settings, const RunFacts& run, const RuleState& state, double interval) {
  const double learners = std::clamp(static_cast<double>(state.learners) - static_cast<double>(run.idle), 1.0, kMostLearners),
               root = std::sqrt(learners);
  const double fits = std::clamp(room(settings, run, state), 1.0, InnerScale::kMost);
  const double rate = std::floor(10.0 * std::min(fits, root)) / 10.0;
  return {.rate = rate,
          .momentum_power = std::clamp(std::floor(kMomentumPowerSteps / interval), root, learners),
          .variance_power = 1.0 / learners,
          .room = rate > 1.0 ? std::exp2(std::floor(2.0 * std::log2(fits)) / 2.0) : 1.0};
}

}  // namespace

PlanResult plan(const Settings& settings, const RunFacts& run, RuleState state) {
  count_learners(run, state);
  const std::uint32_t interval = choose_interval(settings, run, state);
  const double on_links =
      std::max(run.up_steps * packed_share(coarsest_up(settings)), run.down_steps * packed_share(coarsest_down(settings)));
  const double steps = std::max({2.0, static_cast<double>(interval), on_links, run.merge_steps});  // An answer needs a step to come back.
  const bool is_new = steps > kMargin * state.round_steps || state.round_steps > kMargin * steps;
  if (is_new || steps == interval) state.round_steps = steps;
  choose_codecs(settings, run, state);
  follow_schedule(run, state);
  if (!scales_inner(settings)) state.inner = {};
  if (scales_inner(settings) && run.has_optimizer) state.inner = scale_inner(settings, run, state, interval);
  return {interval, std::move(state)};
}

kernels::Coarseness uplink_coarseness(const Settings& settings, const RuleState& state, double steps) {
  return is_fitted(settings, "wire_bits") ? fitting(steps, state, coarsest_up(settings)) : coarsest_up(settings);
}

kernels::Coarseness coarsest_up(const Settings& settings) {
  if (settings.wire_dtype != WireDtype::kInt4) return 0;
  return coarseness_for_bits(is_fitted(settings, "wire_bits") ? kFewestBits : settings.wire_bits);
}

kernels::Coarseness coarsest_down(const Settings& settings) {
  if (settings.downlink_dtype != WireDtype::kInt4) return 0;
  return coarseness_for_bits(is_fitted(settings, "downlink_bits") ? kFewestBits : settings.downlink_bits);
}

std::uint32_t sync_every(const Settings& settings, const RuleState& state) {
  return state.halved && is_fitted(settings, "sync_every") ? settings.sync_every / 2 : settings.sync_every;
}

// Of two equal sites, one is usually beside the syncer. The other's half of the tokens is worth more than a short interval.
Seconds stretched_interval_s(const Settings& settings, Seconds step_s, Seconds links_s) {
  if (!settings.fit || settings.given.contains("sync_every")) return 0.0;
  return std::min(2.0 * links_s, kMostStretch * settings.sync_every * step_s);
}

// Stride times width is about how much one inner step can change the outputs of a layer.
double room(const Settings& settings, const RunFacts& run, const RuleState& state) {
  const double change = run.width * (state.peak_stride > 0.0 ? state.peak_stride : kStridePerSpeed * state.peak_speed);
  return change > 0.0 && run.clock >= state.rises_until ? settings.trust_radius / change : 0.0;
}

}  // namespace diloco::rule
