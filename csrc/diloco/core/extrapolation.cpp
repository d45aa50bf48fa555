#include "diloco/core/extrapolation.h"

#include <algorithm>
#include <bit>
#include <cmath>

namespace diloco {
namespace {

constexpr double kShortestRound = 2.0;  // in steps
constexpr float kTrace = 1e-6F;         // of a momentum. Fitter::has_mask() finds the weights that have never moved by its zeros.

}  // namespace

std::uint32_t early_interval(Clock clock, double busy_steps, std::uint32_t usual) {
  constexpr Clock kSyncsPerDoubling = 8;
  constexpr double kHeadroom = 1.25;
  if (clock >= kEarlySteps) return usual;
  const auto by_age = static_cast<double>(std::bit_floor(clock / kSyncsPerDoubling));
  return static_cast<std::uint32_t>(std::min<double>(std::max({1.0, by_age, std::ceil(kHeadroom * busy_steps)}), usual));
}

void Extrapolation::bound(const Bounds& bounds, bool is_new_run) {
  const bool was_sum = wanted_ >= static_cast<double>(bounds_.learners);
  bounds_ = bounds;
  if (syncs_ == 0.0) {
    wanted_ = is_new_run ? std::max(1.0, affordable(bounds.steps)) : 1.0;
  } else if (was_sum) {
    wanted_ = std::max(wanted_, std::min(expected(), most()));  // A sum goes on with those who join.
  }
}

void Extrapolation::observe(double agreement, double share) {
  constexpr double kWindup = 1.3, kMostNeeded = 0.05, kSteepestRise = 2.0, kAtFirst = 16.0, kOfShortestRound = 4.0;
  syncs_ += share;
  // The factor responds quickly until it has found its level. A long round shows more of the curvature, so it gets less weight.
  const double settled = kOfShortestRound * kShortestRound / std::max(kShortestRound, bounds_.steps);
  const double response = std::max({kAtFirst / std::max(1.0, syncs_), settled, 1.0});
  const double needed = kMostNeeded * std::clamp(std::log(factor() / expected()), -1.0, 1.0);
  const double change = std::min(response * (agreement - needed), std::log(kSteepestRise));
  wanted_ = std::clamp(wanted_, bounds_.least / kWindup, most() * kWindup) * std::exp(share * change);
}

double Extrapolation::factor() const { return std::clamp(wanted_, bounds_.least, most()); }

double Extrapolation::bulk_factor() const { return std::clamp(2.0 * affordable(bounds_.steps), factor(), most()); }

double Extrapolation::share_of_lookahead() const {
  constexpr double kRoomOfAll = 6.0;
  return std::min(1.0, bounds_.trusted * factor() / kRoomOfAll);
}

double Extrapolation::affordable(double steps) const {
  constexpr double kRoomOfMean = 3.0;  // The mean needs this much of the trust region for each step.
  return std::sqrt(bounds_.trusted / (kRoomOfMean * std::max(kShortestRound, steps)));
}

double Extrapolation::expected() const { return std::max(1.0, affordable(kShortestRound)); }

double Extrapolation::most() const { return std::max(bounds_.least, std::min(bounds_.trusted, static_cast<double>(bounds_.learners))); }

double leading_factor(const MergeJob& job) { return outer_gain(job.outer).long_run * job.iso.floor; }

void set_rate_of_averaged(MergeJob& job, double rate) {
  const auto ratio = static_cast<float>(job.outer.lr / rate);
  for (float* factor : {&job.iso.gain, &job.iso.floor, &job.iso.table_gain, &job.iso.table_floor}) *factor *= ratio;
  job.outer.lr = static_cast<float>(rate);
}

void take_unchanged(MergeJob& job) {
  job.share = 1.0;
  job.outer.lr = job.iso.gain = job.iso.floor = job.iso.table_gain = job.iso.table_floor = 1.0F;
  job.outer.momentum = kTrace;
}

float share_for_width(double width, double wide) {
  constexpr double kOfNarrow = 0.5;
  return static_cast<float>(std::clamp(std::sqrt(width / wide), kOfNarrow, 1.0));
}

void drop_momentum(MergeJob& job, std::size_t learners, double stable_share) {
  constexpr double kOfOneLearner = 0.7, kMostLearners = 8.0, kPower = 0.75;
  const double counted = std::max(1.0, stable_share * std::min(static_cast<double>(learners), kMostLearners));
  const auto gain = static_cast<float>(kOfOneLearner * std::pow(counted, kPower));
  const double of_averaged = stable_share < 1.0 ? 1.0 : std::min(outer_gain(job.outer).long_run, counted);
  job.iso.floor = job.iso.table_floor = static_cast<float>(leading_factor(job));
  job.iso.gain *= gain;
  job.iso.table_gain *= gain;
  job.outer.lr = 1.0F;
  job.outer.momentum = kTrace;
  set_rate_of_averaged(job, of_averaged);
}

void extrapolate(MergeJob& job, double factor, double bulk_factor, double width) {
  constexpr double kGainOfMean = 3.0;  // It makes up for the isotropic merge, which shortens an update.
  constexpr double kWide = 128.0;
  const double of_averaged = outer_gain(job.outer).long_run;
  job.iso.floor = static_cast<float>(factor / of_averaged);
  job.iso.gain = std::max(job.iso.gain, static_cast<float>(kGainOfMean * bulk_factor / of_averaged));
  job.iso.table_gain = std::max(job.iso.table_gain, job.iso.gain);
  job.iso.gain *= share_for_width(width, kWide);
  if (factor > of_averaged) set_rate_of_averaged(job, job.outer.lr * factor / of_averaged);
}

void look_ahead(MergeJob& job, const RoundMotion& before, const RoundMotion& now, double lag_steps) {
  constexpr double kSteepestWarmUp = 2.0;
  // A change of velocity that the schedule has caused says nothing about the gradients.
  const double schedule = before.stride > 0.0 ? std::min(now.stride / before.stride, kSteepestWarmUp) : 1.0;
  job.outer.lr += static_cast<float>(now.rate * lag_steps / now.steps);
  job.retraction = static_cast<float>(before.rate * schedule * lag_steps / before.steps);
}

void publish_ahead(MergeJob& job, double steps, double lag_steps) {
  constexpr double kOfLag = 0.5, kShortestTuned = 8.0;
  job.lookahead = static_cast<float>(kOfLag * lag_steps / std::max(steps, kShortestTuned));
  // The lookahead lengthens the first response to an update, and damps the swing of a longer momentum.
  const float slower = std::sqrt(1.0F + job.lookahead);
  job.outer.lr /= slower;
  job.outer.momentum = 1.0F - (1.0F - job.outer.momentum) / slower;
}

double lag_steps(double momentum, double age, std::size_t learners) {
  constexpr double kLongestTuned = 0.9, kOfMomentum = 1.25;
  const double beta = std::min(momentum, kLongestTuned);
  return kOfMomentum * beta / (1.0 - beta) * (1.0 - std::pow(beta, age)) * (1.0 - 1.0 / static_cast<double>(learners));
}

}  // namespace diloco
