#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <numbers>
#include <utility>

#include "diloco/rule/constants.h"
#include "diloco/rule/rule.h"

namespace diloco::rule {
namespace {

// Puts each of the settings' values that the rule does not choose in the place of the rule's own. A momentum leaves the gains as they are.
StepNumbers with_set_values(const Settings& settings, StepNumbers step) {
  if (!is_fitted(settings, "outer_momentum")) {
    step.lr *= (1.0 - settings.outer_momentum) / (1.0 - std::exchange(step.momentum, settings.outer_momentum));
  }
  if (!is_fitted(settings, "outer_lr")) step.lr = settings.outer_lr;
  if (!is_fitted(settings, "iso_gain")) {
    step.gain = settings.iso_gain;
    step.table_gain = kTableGainFactor * settings.iso_gain;
  }
  if (!chooses_floor(settings)) step.floor = step.table_floor = settings.iso_floor;
  if (adapts(settings)) step.extrapolation = step.floor * step.lr / (1.0 - step.momentum);
  return step;
}

// The mean of more learners has less noise, so it bears a longer step.
double isotropic_gain_for(double learners) { return kMatrixGain * std::sqrt(std::min(learners, kMostLearners)); }

double matrix_gain_for(double learners, const RunFacts& run, const RuleState& state) {
  const double share = state.orthogonal ? kFlatUpdateShare : std::clamp(std::sqrt(run.width / kFullWidth), kFlatUpdateShare, 1.0);
  return share * isotropic_gain_for(learners);
}

bool is_young(const RunFacts& run, const RuleState& state) {
  return static_cast<double>(run.clock) < std::max(kWarmUpSteps, kSyncsPerDoubling * state.round_steps);
}

// In its first syncs a run moves fast, and a learner covers much of the way by itself in a long round. So such a round gets only this
// share of the gains and of the factor's trust region.
double lowering(const Settings& settings, const RunFacts& run, const RuleState& state, const RoundFacts& round) {
  return is_young(run, state) ? std::min(1.0, settings.sync_every / std::max(1.0, round.steps)) : 1.0;
}

// A factor below 1 shortens the step down to that of the plain mean. Tables have no factor, so their row ranges stay consistent.
StepNumbers adapted_step(const Settings& settings, const RunFacts& run, const RuleState& state, const RoundFacts& round, double learners,
                         double factor) {
  const double lower = lowering(settings, run, state, round);
  const auto lowered = [lower](double gain) { return std::max(std::min(1.0, gain), lower * gain); };
  const double leading = kLeadingGain * std::max(1.0, factor);
  const double vectors = std::max({1.0, leading, lowered(std::min(kVectorGain, learners / round.rate_scale) * std::min(1.0, factor))});
  StepNumbers step;
  if (!is_young(run, state) && !run.shuns_momentum) {
    step.momentum = std::min(kMostMomentum, kMomentumSteps / (kMomentumSteps + state.round_steps));
  }
  step.lr = vectors * (1.0 - step.momentum);
  step.gain = std::max(leading, lowered(factor * matrix_gain_for(learners, run, state))) / vectors;
  step.floor = leading / vectors;
  step.table_gain = lowered(kTableGainFactor * isotropic_gain_for(learners)) / vectors;
  step.table_floor = kLeadingGain / vectors;
  return with_set_values(settings, step);
}

// A factor rises while the learners clearly continue the last outer steps, and falls while they clearly undo them. In between, one above 1
// returns to 1, and one below 1 stays, because the swing would come back.
double follow(double factor, double agreement) {
  const auto moved = [factor](double by) { return factor * std::exp(std::clamp(kResponse * by, -std::numbers::ln2, std::numbers::ln2)); };
  if (agreement > kClearAgreement) return moved(agreement - kClearAgreement);
  if (factor > 1.0) return std::max(1.0, moved(agreement - kClearAgreement));
  return moved(std::min(0.0, agreement + kClearAgreement));
}

// One process would have made the learners' steps one after the other, so the inner and the outer step together stop at their sum.
// The first steps of pretraining always agree, and adding them up harms the model for good, so the trust region warms up. It begins
// to do so when the script's own warm-up is over.
// A long inner momentum agrees with the last steps by itself, and shows an overshoot only when it is too late.
double highest_factor(const Settings& settings, const RunFacts& run, const RuleState& state, const RoundFacts& round, double learners) {
  const double age = round.is_first ? 1.0 : std::max(1.0, static_cast<double>(run.clock) - static_cast<double>(state.warmed_at));
  const double usual = kOuterRadii * room(settings, run, state) * std::min(1.0, age / kWarmUpSteps);
  const double trusted = usual * lowering(settings, run, state, round);
  const double factor = std::min(learners, trusted) / (round.rate_scale * kLeadingGain);
  return std::max(1.0, round.momentum_lags ? std::min(factor, kLaggingFactor) : factor);
}

// Updates grow with the root of their steps, so the usual gains would overshoot after an outage. If only a few learners are back, nobody
// averages their noise away, and their round counts as longer still.
double shortening(const Settings& settings, const RuleState& state, const RoundFacts& round) {
  const double usual = std::max(static_cast<double>(settings.sync_every), state.round_steps);
  const double noisier = round.share * round.share * static_cast<double>(state.learners) / round.members;
  const double times = round.steps * (round.steps > 2.0 * usual ? std::max(1.0, noisier) : 1.0) / std::max(kOutageSteps, usual);
  return times > 2.0 ? 1.0 / std::sqrt(times) : 1.0;
}

}  // namespace

StepResult step(const Settings& settings, const RunFacts& run, const RoundFacts& round, RuleState state) {
  if (!adapts(settings)) return {with_set_values(settings, {.share = round.share, .extrapolation = {}}), std::move(state)};
  if (round.is_alone) return {with_set_values(settings, {}), std::move(state)};

  const double shorter = shortening(settings, state, round);
  const double learners = std::clamp(round.members / round.share, 1.0, std::max(round.members, static_cast<double>(state.learners)));
  double factor = state.factors.try_emplace(round.fragment, round.is_first ? kFirstFactor : 1.0).first->second;
  // The agreement after an outage says nothing about the usual rounds.
  if (round.agreement && shorter == 1.0) factor = follow(factor, *round.agreement);
  factor = std::clamp(factor, 1.0 / matrix_gain_for(learners, run, state), highest_factor(settings, run, state, round, learners));
  state.factors[round.fragment] = static_cast<float>(factor);
  if (factor == 1.0) state.factors.erase(round.fragment);

  StepNumbers outer = adapted_step(settings, run, state, round, learners, factor);
  outer.share = round.share * shorter;
  // Rounds that share one step also share what the old momentum adds to it.
  const double part = round.is_addition ? std::min(1.0, round.steps / settings.sync_every) : 1.0;
  if (round.shares_last_step) outer.retraction = (1.0 - (part * outer.share)) * outer.lr * outer.momentum * outer.momentum;
  return {outer, std::move(state)};
}

std::map<std::string, std::string> fitted_values(const Settings& settings, const RunFacts& run, const RuleState& state) {
  const RoundFacts usual{.members = std::max(1.0, static_cast<double>(state.learners)),
                         .rate_scale = state.inner.rate,
                         .is_alone = state.learners == 1,
                         .agreement = {}};
  RuleState without_factors = state;
  without_factors.factors.clear();
  const StepNumbers outer = step(settings, run, usual, std::move(without_factors)).outer;
  const auto text = [](double value) { return fmt::to_string(std::round(100.0 * value) / 100.0); };
  const auto bits = [](kernels::Coarseness coarseness) {
    return fmt::to_string(std::round(10.0 * kInt4Bits * packed_share(coarseness)) / 10.0);
  };
  std::map<std::string, std::string> values = {
      {"sync_every", fmt::to_string(sync_every(settings, state))},
      {"wire_bits", bits(state.coarse_up)},
      {"downlink_bits", bits(state.coarse_down)},
      {"outer_lr", text(outer.lr)},
      {"outer_momentum", text(outer.momentum)},
      {"iso_gain", text(outer.gain)},
  };
  std::erase_if(values, [&](const auto& entry) { return !is_fitted(settings, entry.first); });
  return values;
}

}  // namespace diloco::rule
