#include "diloco/core/extrapolation.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <utility>

#include "diloco/core/fit.h"
#include "diloco/core/peak_stride.h"

namespace diloco {
namespace {

MergeJob job_of_the_preset() {
  MergeJob job;
  job.outer = outer_options(Settings::from_map({{"preset", "auto"}}));
  job.iso = {.tensors = {}, .gain = 3.0F, .table_gain = 4.5F, .floor = 0.35F, .table_floor = 0.35F};
  return job;
}

double factor_after(Extrapolation& rule, double agreement, int syncs) {
  for (int round = 0; round < 16 * syncs; ++round) rule.observe(agreement, 1.0 / 16.0);
  return rule.factor();
}

TEST(ExtrapolationRule, TheEarlyIntervalGrowsWithTheRunAndLeavesLinksRoom) {
  for (const auto& [clock, steps] : {std::pair{0U, 1U}, {15, 1}, {16, 2}, {63, 4}, {127, 8}, {128, 16}}) {
    EXPECT_EQ(early_interval(clock, 0.0, 16), steps) << clock;
  }
  EXPECT_EQ(early_interval(1, 4.0, 16), 5U);
  EXPECT_EQ(early_interval(1, 1e30, 16), 16U);
}

TEST(ExtrapolationRule, TheFactorStopsAtTheSumAndAtTheTrustRegionAndFallsWithinTwoSyncs) {
  for (const auto& [trusted, most] : {std::pair{100.0, 8.0}, {3.0, 3.0}, {0.1, 0.6}}) {
    Extrapolation rule;
    rule.bound({.least = 0.6, .trusted = trusted, .learners = 8}, true);
    EXPECT_EQ(factor_after(rule, 0.5, 100), most);
    EXPECT_LE(factor_after(rule, -0.5, 1), std::max(0.6, most / 5.0));
    EXPECT_EQ(factor_after(rule, -0.5, 1), 0.6);
  }
}

TEST(ExtrapolationRule, ARunThatContinuesBeginsWithTheMeanAndNoiseLeadsToWhereANewRunBegins) {
  Extrapolation rule;
  rule.bound({.least = 0.6, .trusted = 54.0, .learners = 8}, false);
  EXPECT_EQ(rule.factor(), 1.0);
  EXPECT_NEAR(factor_after(rule, 0.0, 40), 3.0, 0.01);
}

TEST(ExtrapolationRule, AveragedTensorsAndLeadingDirectionsGetTheFactorAndTablesKeepTheirFloor) {
  for (const bool early : {false, true}) {
    MergeJob job = job_of_the_preset();
    const double usual = leading_factor(job);
    if (early) drop_momentum(job, 4, 1.0);
    extrapolate(job, 4.0, 4.0, 128.0);
    EXPECT_NEAR(leading_factor(job), 4.0, 1e-4);
    EXPECT_NEAR(outer_gain(job.outer).long_run, 4.0, 1e-4);
    EXPECT_NEAR(outer_gain(job.outer).long_run * job.iso.table_floor, usual, 1e-4);
  }
}

TEST(ExtrapolationRule, TheEarlyPhaseKeepsTheFittedGainOfAveragedTensorsUpToTheSum) {
  for (const std::size_t learners : {1, 2, 4}) {
    MergeJob job = job_of_the_preset();
    drop_momentum(job, learners, 1.0);
    extrapolate(job, 0.7, 0.7, 128.0);
    EXPECT_NEAR(outer_gain(job.outer).long_run, learners == 1 ? 1.0 : 1.75, 1e-4);
    EXPECT_NEAR(leading_factor(job), 0.7, 1e-4);
  }
}

TEST(ExtrapolationRule, ASwingInASmallTrustRegionShortensTheLookahead) {
  for (const double trusted : {3.0, 54.0}) {
    Extrapolation rule;
    rule.bound({.least = 0.6, .trusted = trusted, .learners = 2}, true);
    factor_after(rule, 1.0, 10);
    EXPECT_EQ(rule.share_of_lookahead(), 1.0);
    factor_after(rule, -1.0, 10);
    EXPECT_NEAR(rule.share_of_lookahead(), trusted == 3.0 ? 0.3 : 1.0, 1e-9);
  }
}

TEST(ExtrapolationRule, TheFactorAtMostDoublesInASync) {
  Extrapolation rule;
  rule.bound({.least = 0.6, .trusted = 54.0, .learners = 64}, true);
  EXPECT_NEAR(factor_after(rule, 1.0, 1), 6.0, 1e-9);
}

TEST(ExtrapolationRule, ALongFirstRoundGetsASmallerFactor) {
  for (const auto& [steps, factor] : {std::pair{2.0, 4.0}, {8.0, 2.0}, {60.0, 1.0}}) {
    Extrapolation rule;
    rule.bound({.least = 0.6, .trusted = 96.0, .learners = 8, .steps = steps}, true);
    EXPECT_DOUBLE_EQ(rule.factor(), factor);
  }
}

TEST(ExtrapolationRule, TheOtherDirectionsKeepALongStepWhenTheLeadingOnesSwing) {
  Extrapolation rule;
  rule.bound({.least = 0.6, .trusted = 24.0, .learners = 8, .steps = 2.0}, true);
  EXPECT_EQ(factor_after(rule, -0.5, 2), 0.6);
  EXPECT_NEAR(rule.bulk_factor(), 4.0, 1e-9);
}

TEST(ExtrapolationRule, AnAdapterGetsHalfTheGainOfAWideMatrix) {
  for (const auto& [width, gain] : {std::pair{16.0, 6.0}, {4096.0, 12.0}}) {
    MergeJob job = job_of_the_preset();
    extrapolate(job, 4.0, 4.0, width);
    EXPECT_NEAR(outer_gain(job.outer).long_run * job.iso.gain, gain, 1e-4);
  }
}

TEST(PeakStrideRule, AWarmUpThatIsReportedOncePerSyncCountsInEveryRound) {
  PeakStride peak;
  for (Clock clock = 16; clock < 2000; ++clock) {
    peak.observe({.reported = 1e-7 * static_cast<double>(clock - clock % 16)}, clock, 16.0);
    EXPECT_EQ(peak.is_known(), clock < 32) << clock;
  }
  peak.observe({.reported = 1e-5}, 2016, 16.0);
  EXPECT_TRUE(peak.is_known());
  EXPECT_DOUBLE_EQ(peak.value(), 1984e-7);
}

TEST(ExtrapolationRule, TheLookaheadAddsNothingWhileTheGradientsStayTheSame) {
  const RoundMotion before{.steps = 2.0, .stride = 0.4, .rate = 3.0}, now{.steps = 5.0, .stride = 0.1, .rate = 3.0};
  MergeJob job;
  job.outer.lr = 3.0F;
  look_ahead(job, before, now, 6.0);
  EXPECT_GT(job.retraction, 0.0F);
  EXPECT_NEAR(job.outer.lr * now.steps * now.stride - job.retraction * before.steps * before.stride, 3.0 * now.steps * now.stride, 1e-5);
  EXPECT_EQ(lag_steps(0.9, 100.0, 1), 0.0);
  EXPECT_NEAR(lag_steps(0.9, 100.0, 2), 5.625, 0.01);
}

TEST(FitRule, ParametersOf16BitsKeepTheirUplinkCodec) {
  const Settings settings = Settings::from_map({{"preset", "auto"}});
  const Fit fit = Fit::of(settings).next(settings, {.learners = 2, .up_steps = 99.0, .down_steps = 99.0, .has_16_bits = true});
  EXPECT_FALSE(fit.narrow_up);
  EXPECT_TRUE(fit.narrow_down);
}

}  // namespace
}  // namespace diloco
