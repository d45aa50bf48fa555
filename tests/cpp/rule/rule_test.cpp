#include "diloco/rule/rule.h"

#include <gtest/gtest.h>

#include <cmath>
#include <map>
#include <string>
#include <utility>
#include <vector>

#include "diloco/rule/agreement.h"
#include "diloco/rule/facts.h"

namespace diloco::rule {
namespace {

Settings auto_with(std::map<std::string, std::string> given = {}) {
  given["preset"] = "auto";
  return Settings::from_map(given);
}

// Learners whose stride fits so many times into the trust region.
RunFacts learners_with_room(std::size_t learners, double room, Clock clock = 0) {
  return {.clock = clock, .learners = learners, .has_optimizer = true, .stride = 0.2 / 128 / room, .width = 128.0};
}

RuleState planned(const RunFacts& run, RuleState state = {}, const Settings& settings = auto_with()) {
  return plan(settings, run, std::move(state)).state;
}

RoundFacts complete_round(const RunFacts& run, const RuleState& state, std::optional<double> agreement = {}) {
  return {.members = static_cast<double>(run.learners), .steps = 2.0, .rate_scale = state.inner.rate, .agreement = agreement};
}

// Makes twenty complete rounds with this agreement.
StepNumbers settled(const RunFacts& run, RuleState& state, double agreement) {
  StepResult last{{}, planned(run, state)};
  for (int i = 0; i < 20; ++i) last = step(auto_with(), run, complete_round(run, last.state, agreement), last.state);
  state = last.state;
  return last.outer;
}

double of_vectors(const StepNumbers& step) { return step.lr / (1.0 - step.momentum); }
double of_matrices(const StepNumbers& step) { return of_vectors(step) * step.gain; }
double of_leading(const StepNumbers& step) { return of_vectors(step) * step.floor; }

TEST(RulePlan, TheIntervalGrowsWithTheRunAndLeavesTheMergerRoom) {
  const auto interval = [](std::size_t learners, Clock clock, double busy = 0.0) {
    RunFacts run = learners_with_room(learners, 1.0, clock);
    run.merge_steps = busy;
    return plan(auto_with(), run, {}).interval;
  };
  EXPECT_EQ((std::vector{interval(4, 0), interval(4, 16), interval(4, 63), interval(4, kEarlySteps - 1), interval(4, kEarlySteps)}),
            (std::vector<std::uint32_t>{1, 2, 4, 8, 16}));
  EXPECT_EQ((std::vector{interval(4, 9, 4.0), interval(4, 9, 99.0)}), (std::vector<std::uint32_t>{5, 16}));
  EXPECT_EQ((std::vector{interval(7, 999), interval(8, 999), interval(8, 999, 7.0)}), (std::vector<std::uint32_t>{16, 8, 16}));
  EXPECT_EQ(plan(auto_with({{"sync_every", "24"}}), learners_with_room(8, 1.0), {}).interval, 24U);
}

TEST(RulePlan, EarlySyncsLeaveAJoinerItsLink) {
  const auto interval = [](double joining_steps) {
    RunFacts run = learners_with_room(2, 1.0, 16);
    run.joining_steps = joining_steps;
    return plan(auto_with(), run, {}).interval;
  };
  EXPECT_EQ((std::vector{interval(0.0), interval(1.5), interval(4.5), interval(1e30)}), (std::vector<std::uint32_t>{2, 2, 8, 16}));
}

TEST(RulePlan, EachDirectionGetsTheBitsThatFitItsRoundsAndNoiseChangesNothing) {
  const auto bits = [](double up_steps, double down_steps, const RuleState& before = {}) {
    const RuleState state = planned({.learners = 2, .up_steps = up_steps, .down_steps = down_steps}, before);
    return std::vector{4.0 * packed_share(state.coarse_up), 4.0 * packed_share(state.coarse_down), state.round_steps};
  };
  EXPECT_EQ(bits(16.0, 3.0), (std::vector{4.0, 4.0, 16.0}));
  EXPECT_EQ(bits(32.0, 16.0), (std::vector{2.0, 4.0, 16.0}));
  const double least = packed_share(coarseness_for_bits(1.5));
  EXPECT_EQ(bits(100.0, 100.0), (std::vector{4.0 * least, 4.0 * least, 100.0 * least}));
  EXPECT_EQ(bits(100.0, 10.0), (std::vector{4.0 * least, 4.0, 100.0 * least}));
  EXPECT_EQ(bits(34.0, 16.0, planned({.learners = 2, .up_steps = 32.0})), bits(32.0, 16.0));
}

TEST(RulePlan, EachUplinkHasARateOfItsOwnUnlessTheUserHasSetOne) {
  const RuleState state = planned({.learners = 2, .up_steps = 40.0});
  EXPECT_EQ(uplink_coarseness(auto_with(), state, 64.0), coarseness_for_bits(1.5));
  EXPECT_EQ(uplink_coarseness(auto_with(), state, 32.0), coarseness_for_bits(2.0));
  EXPECT_EQ(uplink_coarseness(auto_with(), state, 0.0), 0);
  EXPECT_EQ(uplink_coarseness(auto_with({{"wire_bits", "3"}}), state, 64.0), coarseness_for_bits(3.0));
  EXPECT_EQ(uplink_coarseness(auto_with({{"wire_dtype", "int4"}}), state, 64.0), 0);
}

TEST(RulePlan, LearnersWhoseWorkDoesNotCountDoNotScaleTheInnerStep) {
  RunFacts run = learners_with_room(8, 50.0);
  run.idle = 4;
  EXPECT_EQ(planned(run).inner, planned(learners_with_room(4, 50.0)).inner);
  run.idle = 7;
  EXPECT_EQ(planned(run).inner, InnerScale{});
}

TEST(RuleStep, ALongRoundOfAYoungRunHasLowerGains) {
  const auto gain = [](Clock clock, double steps) {
    RunFacts run = learners_with_room(8, 0.5, clock);
    run.down_steps = 160.0;
    const RuleState state = planned(run);
    return of_matrices(step(auto_with(), run, {.members = 8.0, .steps = steps, .agreement = {}}, state).outer);
  };
  EXPECT_DOUBLE_EQ(gain(100, 64.0), gain(100, 16.0) / 4);
  EXPECT_DOUBLE_EQ(gain(100, 120.0), 1.0);
  EXPECT_NEAR(gain(1000, 64.0), gain(100, 16.0), 1e-9);
}

TEST(RulePlan, TheInnerRateRisesOnlyWhereThereIsRoom) {
  EXPECT_EQ(planned(learners_with_room(16, 70.0)).inner, (InnerScale{4.0, 16.0, 1.0 / 16, 64.0}));
  EXPECT_EQ(planned(learners_with_room(16, 2.05)).inner.rate, 2.0);
  EXPECT_EQ(planned(learners_with_room(16, 0.5, 999)).inner, (InnerScale{1.0, 4.0, 1.0 / 16}));
  EXPECT_EQ(planned(learners_with_room(64, 50.0)).inner, planned(learners_with_room(16, 50.0)).inner);
}

TEST(RulePlan, TheInnerStepIsLeftAloneForOneLearnerAndWhereTheSettingsSaySo) {
  EXPECT_EQ(planned(learners_with_room(1, 50.0)).inner, InnerScale{});
  const RunFacts run = learners_with_room(8, 50.0);
  for (const auto& [name, value] : std::map<std::string, std::string>{{"scale_inner", "false"}, {"fit", "false"}}) {
    EXPECT_EQ(planned(run, planned(run), auto_with({{name, value}})).inner, InnerScale{}) << name;
  }
}

TEST(RulePlan, ASlowLinkDoesNotLengthenTheInnerMomentum) {
  RunFacts run = learners_with_room(8, 1.0, 20);
  const InnerScale usual = planned(run).inner;
  run.down_steps = 64.0;
  EXPECT_EQ(planned(run).inner, usual);
}

TEST(RulePlan, WithoutATrustRegionOnlyTheRateStays) {
  const RunFacts run = learners_with_room(8, 50.0);
  EXPECT_EQ(planned(run, {}, auto_with({{"trust_radius", "0"}})).inner, planned(learners_with_room(8, 0.5)).inner);
}

TEST(RulePlan, AScheduleIsJudgedByItsTop) {
  RuleState state = planned(learners_with_room(4, 50.0, 1));
  state = planned(learners_with_room(4, 25.0, 2), state);
  EXPECT_EQ(state.inner.rate, 1.0);  // Nobody knows how far it will rise.
  state = planned(learners_with_room(4, 25.0, 9), state);
  EXPECT_EQ(state.inner.rate, 2.0);
  state = planned(learners_with_room(4, 25.0, 99), planned(learners_with_room(4, 0.5, 10), state));
  EXPECT_EQ(state.inner.rate, 1.0);  // The decay stays.

  RunFacts announced = learners_with_room(4, 50.0, 100);
  announced.announced_stride = learners_with_room(4, 1.55).stride;
  EXPECT_EQ(planned(announced, state).inner.rate, 1.5);  // A new schedule has a top of its own.
}

TEST(RulePlan, ALearnerThatHasGoneCountsForTenMinutes) {
  RunFacts alone = learners_with_room(1, 50.0);
  const RuleState of_four = planned(learners_with_room(4, 50.0));
  alone.now = 1000.0;
  const RuleState waiting = planned(alone, of_four);
  alone.now = 1599.0;
  EXPECT_EQ(planned(alone, waiting).inner, of_four.inner);
  alone.now = 1600.0;
  EXPECT_EQ(planned(alone, waiting).inner, InnerScale{});
}

TEST(RuleStep, AgreementLeadsToTheSumOrToTheEdgeOfTheTrustRegion) {
  for (const auto& [room, total] : {std::pair{50.0, 8.0}, {1.5, 6.0}, {0.1, 0.8}}) {
    RuleState state;
    const double leading = of_leading(settled(learners_with_room(8, room, 999), state, 0.9));
    EXPECT_NEAR(leading * state.inner.rate, total, 1e-6) << room;
  }
}

TEST(RuleStep, ALongRoundOfAYoungRunIsExtrapolatedOnlyWithMuchRoom) {
  const auto leading = [](double room) {
    RunFacts run = learners_with_room(8, room, 200);
    run.down_steps = 200.0;
    StepResult last{{}, planned(run)};
    RoundFacts round = complete_round(run, last.state, 0.9);
    round.steps = 128.0;
    for (int i = 0; i < 5; ++i) last = step(auto_with(), run, round, last.state);
    return of_leading(last.outer) * last.state.inner.rate;
  };
  EXPECT_NEAR(leading(1.0), 0.8, 1e-6);
  EXPECT_NEAR(leading(50.0), 8.0, 1e-6);
}

TEST(RuleStep, TheFirstStepsOfPretrainingAreNotAddedUpHoweverWellTheyAgree) {
  const auto leading = [](Clock clock) {
    RuleState state;
    return of_leading(settled(learners_with_room(4, 0.7, clock), state, 0.9));
  };
  EXPECT_NEAR(leading(8), 0.8, 1e-6);
  EXPECT_NEAR(leading(16), 1.4, 1e-6);
  EXPECT_NEAR(leading(32), 2.8, 1e-6);
}

TEST(RuleStep, TheTrustRegionGrowsOnlyAfterTheScriptsWarmUp) {
  RuleState state;
  const auto leading = [&](Clock clock, double share_of_peak) {
    RunFacts run = learners_with_room(4, 0.7, clock);
    run.announced_stride = std::exchange(run.stride, share_of_peak * run.stride);
    return of_leading(settled(run, state, 0.9));
  };
  EXPECT_NEAR(leading(1, 0.1), 0.8, 1e-6);
  EXPECT_NEAR(leading(32, 0.8), 0.8, 1e-6);
  EXPECT_NEAR(leading(40, 1.0), 0.8, 1e-6);
  EXPECT_NEAR(leading(56, 0.9), 1.4, 1e-6);
  EXPECT_NEAR(leading(72, 0.8), 2.8, 1e-6);
}

TEST(RuleStep, OnlyMuchRoomLengthensTheFirstRoundHoweverLongItIs) {
  const auto leading = [](double room, Clock clock) {
    const RunFacts run = learners_with_room(8, room, clock);
    const RuleState state = planned(run);
    RoundFacts first = complete_round(run, state);
    first.is_first = true;
    return of_leading(step(auto_with(), run, first, state).outer);
  };
  EXPECT_NEAR(leading(50.0, 1), 1.2, 1e-6);
  EXPECT_NEAR(leading(10.0, 1), 0.8, 1e-6);
  EXPECT_NEAR(leading(10.0, 48), 0.8, 1e-6);
}

TEST(RuleStep, TheMomentumWaitsForEightSyncsOnSlowLinks) {
  const auto momentum = [](Clock clock, double up_steps) {
    RunFacts run = learners_with_room(4, 1.0, clock);
    run.up_steps = up_steps / packed_share(coarsest_up(auto_with()));
    RuleState state;
    return settled(run, state, 0.0).momentum;
  };
  EXPECT_LT(std::max(momentum(31, 0.0), momentum(191, 24.0)), 1e-3);
  EXPECT_EQ((std::vector{momentum(32, 0.0), momentum(193, 24.0)}), (std::vector{0.75, 0.5}));
}

TEST(RuleStep, AScriptWithLittleMomentumGetsTheSameGainsWithoutOuterMomentum) {
  const auto step_with = [](double momentum) {
    const std::vector<SeenLearner> learners{{.has_stepped = true, .momentum = 0.9}, {.has_stepped = true, .momentum = momentum}};
    RuleState state;
    return settled(with_learners(learners_with_room(2, 1.0, 999), learners), state, 0.0);
  };
  const StepNumbers usual = step_with(0.8);
  ASSERT_GT(usual.momentum, 0.5);
  for (const double momentum : {0.0, 0.5}) {
    const StepNumbers outer = step_with(momentum);
    EXPECT_EQ(outer.momentum, 0.0);
    EXPECT_DOUBLE_EQ(outer.lr * outer.gain, usual.lr * usual.gain / (1.0 - usual.momentum));
  }
}

TEST(RuleStep, NoiseLeadsBackToTheUsualStepButDoesNotUndoADamping) {
  const RunFacts run = learners_with_room(4, 50.0, 999);
  RuleState state;
  const StepNumbers usual = settled(run, state, 0.1);
  EXPECT_GT(of_matrices(settled(run, state, 0.5)), 2 * of_matrices(usual));
  EXPECT_EQ(of_matrices(settled(run, state, -0.1)), of_matrices(usual));
  const StepNumbers damped = settled(run, state, -0.5);
  EXPECT_NEAR(of_matrices(damped), 1.0, 1e-6);
  EXPECT_NEAR(of_vectors(damped), 1.0, 1e-6);
  EXPECT_NEAR(of_vectors(damped) * damped.table_floor, of_vectors(usual) * usual.table_floor, 1e-6);
  EXPECT_NEAR(of_matrices(settled(run, state, 0.1)), 1.0, 1e-6);
  EXPECT_GT(of_matrices(settled(run, state, 0.3)), of_matrices(usual));
}

TEST(RuleStep, AFactorAtMostDoublesInARoundAndBelongsToOneFragment) {
  const RunFacts run = learners_with_room(16, 50.0, 999);
  const RuleState state = planned(run);
  EXPECT_EQ(step(auto_with(), run, complete_round(run, state, 1.0), state).state.factors, (std::map<FragmentId, float>{{0, 2.0F}}));
}

TEST(RuleStep, AdaptersAndMuonGetHalfTheGain) {
  RunFacts run = learners_with_room(4, 1.0);
  const auto gain = [&run] {
    RuleState state;
    return of_matrices(settled(run, state, 0.0));
  };
  const double usual = gain();
  run.orthogonal = true;
  EXPECT_DOUBLE_EQ(gain(), usual / 2);
  run.orthogonal = false;
  run.width = 16.0;
  EXPECT_DOUBLE_EQ(gain(), usual / 2);
}

TEST(RuleStep, MuonDoesNotLowerTheGainOfTables) {
  RunFacts run = learners_with_room(4, 1.0);
  RuleState of_adam, of_muon;
  const double usual = settled(run, of_adam, 0.0).table_gain;
  run.orthogonal = true;
  EXPECT_DOUBLE_EQ(settled(run, of_muon, 0.0).table_gain, usual);
}

TEST(RuleStep, ALongRoundIsShortenedWhicheverGainsAreSet) {
  const RunFacts run = learners_with_room(4, 1.0, 999);
  const auto share = [&run](const Settings& settings, double steps) {
    return step(settings, run, {.members = 4.0, .steps = steps, .agreement = {}}, planned(run)).outer.share;
  };
  EXPECT_EQ(share(auto_with(), 144), 1.0);
  EXPECT_EQ(share(auto_with(), 288), 0.5);
  EXPECT_EQ(share(auto_with({{"outer_lr", "0.5"}}), 288), 0.5);
  EXPECT_EQ(share(auto_with({{"merge", "mean"}}), 288), 1.0);
}

TEST(RuleScope, OtherAlgorithmsAreLeftAlone) {
  const auto fitted = [](const Settings& settings) { return fitted_values(settings, {}, {}).size(); };
  EXPECT_EQ(fitted(auto_with()), 6U);
  EXPECT_EQ(fitted(auto_with({{"merge", "mean"}})), 2U);
  EXPECT_EQ(fitted(auto_with({{"mode", "lockstep"}})), 0U);
  EXPECT_FALSE(is_fitted(auto_with({{"adopt", "overwrite"}}), "wire_bits"));  // The rounding error would be lost.
}

TEST(StoredRule, ComesBackFromItsTextToTheBit) {
  StoredState stored{{}, 7};
  RunFacts run = learners_with_room(8, 3.3, 999);
  run.down_steps = 41.3;
  settled(run, stored.state, 0.21);
  ASSERT_FALSE(stored.state.factors.empty());
  const StoredState back = decode(encode(stored)).value_or(StoredState{});
  EXPECT_EQ(back.state, stored.state);
  EXPECT_EQ(back.revision, 7U);
}

// Stored runs have texts like this one, so it must never be edited.
TEST(StoredRule, TheFirstFormOpens) {
  const StoredState stored = decode(R"({"announced_stride":0.0002,"factors":{"3":0.25},"halved":true,"inner":[2.8,4.0,0.125],)"
                                    R"("learners":8,"narrow_down":true,"narrow_up":false,"orthogonal":false,"peak_speed":0.0,)"
                                    R"("peak_stride":0.0002,"revision":41,"rises_until":0,"round_steps":8.0})")
                                 .value_or(StoredState{});
  EXPECT_EQ(stored.revision, 41U);
  EXPECT_EQ(stored.state.inner, (InnerScale{2.8, 4.0, 0.125}));
  EXPECT_EQ(stored.state.factors, (std::map<FragmentId, float>{{3, 0.25F}}));
}

TEST(StoredRule, TheFormWithAWarmUpOpens) {
  const StoredState stored = decode(R"({"announced_stride":0.0002,"factors":{},"halved":true,"inner":[2.8,4.0,0.125],"learners":8,)"
                                    R"("narrow_down":true,"narrow_up":false,"orthogonal":false,"peak_speed":0.0,"peak_stride":0.0002,)"
                                    R"("reached_stride":0.0001,"revision":41,"rises_until":0,"room":8.0,"round_steps":8.0,"warmed_at":17})")
                                 .value_or(StoredState{});
  EXPECT_EQ(stored.state.inner.room, 8.0);
  EXPECT_EQ(stored.state.reached_stride, 0.0001);
  EXPECT_EQ(stored.state.warmed_at, 17U);
}

TEST(StoredRule, TheStrongestFactorsOfVeryManyFragmentsFit) {
  StoredState stored{planned(learners_with_room(8, 3.3)), ~std::uint64_t{0}};
  for (FragmentId p = 0; p < 65536; ++p) stored.state.factors[p] = p == 60000 ? 0.1F : 1.0F / 3;
  EXPECT_LE(encode(stored).size(), kMaxRuleStateBytes);
  EXPECT_EQ(decode(encode(stored)).value_or(StoredState{}).state.factors[60000], 0.1F);
}

TEST(StoredRule, OtherTextsAreRefused) {
  for (const char* text : {"", "[]", "{}", "no JSON"}) EXPECT_FALSE(decode(text)) << text;
  StoredState stored;
  stored.state.inner.rate = -1.0;
  EXPECT_FALSE(decode(encode(stored)));
}

// The learners reach the bottom of a valley in every round, and the outer step is so many times their movement.
Reading in_a_valley(float gain) {
  Agreement agreement;
  std::vector<float> theta = {0.0F, 1.0F};
  Reading last;
  for (int round = 0; round < 8; ++round) {
    last = agreement.next(theta, theta, 16.0).value_or(Reading{});
    theta[1] -= gain * theta[1];
  }
  return last;
}

TEST(RuleAgreement, OnlyAGrowingSwingDiverges) {
  EXPECT_NEAR(in_a_valley(0.1F).agreement, 1.0, 1e-6);
  EXPECT_NEAR(in_a_valley(1.9F).agreement, -1.0, 1e-6);
  EXPECT_FALSE(in_a_valley(1.9F).diverges);
  EXPECT_TRUE(in_a_valley(2.5F).diverges);
  EXPECT_EQ(in_a_valley(2.5F).most_undone, 1U);
}

TEST(RuleAgreement, WeightsThatHaveNotMovedGiveNoReading) {
  Agreement agreement;
  const std::vector<float> values = {1.0F, 2.0F};
  EXPECT_FALSE(agreement.next(values, values, 2.0));
  EXPECT_FALSE(agreement.next(values, values, 2.0));
}

}  // namespace
}  // namespace diloco::rule
