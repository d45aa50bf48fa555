#include "diloco/core/fit.h"

#include <gtest/gtest.h>

#include <utility>

namespace diloco {
namespace {

Settings pretrain_with(std::map<std::string, std::string> given = {}) {
  given["preset"] = "pretrain";
  return Settings::from_map(given);
}

TEST(FitRule, EachDirectionNarrowsAloneAndNoiseDoesNotUndoIt) {
  const Settings settings = pretrain_with();
  Fit fit = Fit::of(settings);
  for (const auto& [steps, narrow] : {std::pair{31.0, false}, {33.0, true}, {27.0, true}, {25.0, false}, {31.0, false}}) {
    fit = fit.next(settings, {.learners = 4, .up_steps = steps, .down_steps = 3.0});
    EXPECT_EQ(fit.narrow_up, narrow) << steps;
    EXPECT_FALSE(fit.narrow_down);
  }
}

TEST(FitRule, TheMomentumFollowsTheIntervalAndTheFirstStepKeepsItsLength) {
  const Settings settings = pretrain_with();
  Fit fit = Fit::of(settings);
  for (const auto& [interval, momentum] : {std::pair{19.0, 0.6}, {36.0, 0.4}, {42.0, 0.4}, {5000.0, 0.25}, {16.0, 0.6}}) {
    fit = fit.next(settings, {.learners = 4, .interval = interval});
    EXPECT_EQ(fit.outer_momentum, momentum) << interval;
    EXPECT_NEAR(fit.outer_lr * (1.0 + momentum), 1.12, 0.01);
  }
}

TEST(FitRule, ALongRoundIsDampedWhicheverGainsAreSet) {
  for (const char* name : {"outer_lr", "iso_gain", "outer_momentum"}) {
    EXPECT_EQ(long_round_factor(pretrain_with({{name, "0.5"}}), {}, 288), 0.5) << name;
  }
  EXPECT_EQ(long_round_factor(pretrain_with({{"fit", "false"}}), {}, 288), 1.0);
}

TEST(FitRule, TheValuesForManyLearnersStayUntilSixAreLeft) {
  const Settings settings = pretrain_with();
  Fit fit = Fit::of(settings);
  for (const auto& [learners, every] : {std::pair{8U, 16U}, {9U, 8U}, {8U, 8U}, {7U, 8U}, {6U, 16U}, {8U, 16U}}) {
    fit = fit.next(settings, {.learners = learners});
    EXPECT_EQ(fit.sync_every, every) << learners;
    EXPECT_EQ(fit.outer_momentum, every == 8 ? 0.75 : 0.6) << learners;
  }
}

TEST(FitRule, ALearnerThatHasGoneCountsForTenMinutes) {
  const RunTraits both{.learners = 2, .orthogonal = true, .up_steps = 40.0}, one{.learners = 1, .up_steps = 1.0};
  SteadyTraits steady;
  for (const TimePoint start : {0.0, 2000.0}) {
    steady.next(both, start);
    steady.next(one, start + 1000);
    const RunTraits run = steady.next(one, start + 1599);
    EXPECT_TRUE(run.learners == 2 && run.orthogonal && run.up_steps == 1.0);
  }
  EXPECT_EQ(steady.next(one, 3600).learners, 1U);
}

TEST(FitRule, OtherAlgorithmsAreLeftAlone) {
  const auto fitted = [](const Settings& settings) { return Fit::of(settings).to_map(settings).size(); };
  EXPECT_EQ(fitted(pretrain_with()), 6U);
  EXPECT_EQ(fitted(pretrain_with({{"merge", "rda"}})), 2U);
  EXPECT_EQ(fitted(pretrain_with({{"mode", "lockstep"}})), 0U);
  EXPECT_FALSE(is_fitted(pretrain_with({{"adopt", "overwrite"}}), "wire_dtype"));  // the error of int2 would be lost
}

}  // namespace
}  // namespace diloco
