#include "diloco/rule/facts.h"

#include <gtest/gtest.h>

#include <vector>

#include "diloco/rule/inner.h"

namespace diloco::rule {
namespace {

TEST(RuleFacts, AnAbsenteeCountsWithNoMoreStepsThanTheMembersHaveMade) {
  const Settings settings = Settings::from_map({{"weights", "tokens"}});
  EXPECT_DOUBLE_EQ(share_of(settings, 120.0, 4, std::vector<Absentee>{{.unmerged_tokens = 1000, .tokens_per_step = 10}}), 0.75);
  EXPECT_DOUBLE_EQ(share_of(settings, 120.0, 4, {}), 1.0);
}

TEST(RuleFacts, LearnersThatFinishInTurnShareOneStep) {
  const std::vector<SeenMember> finished{{.weight = 1.0, .steps = 4, .finished = true}};
  const auto round = [&](std::size_t others) { return SeenRound{.agreement = {}, .members = finished, .others_with_more = others}; };
  LastStep last;
  for (const std::size_t others : {2, 1, 0}) EXPECT_EQ(last.sharing(round(others)), 3U);
  EXPECT_EQ(last.sharing(round(0)), 0U);
  EXPECT_DOUBLE_EQ(facts_of(Settings{}, {}, round(2), 3).share, 1.0 / 3.0);
}

TEST(RuleFacts, AStepAfterAllHaveFinishedAddsItsPartAndHardlyAnyMomentum) {
  const std::vector<SeenMember> all(4, {.weight = 1.0, .steps = 16, .finished = true});
  const std::vector<SeenMember> owner{{.weight = 1.0, .steps = 1, .finished = true, .resumed = true}};
  LastStep last;
  EXPECT_EQ(last.sharing({.agreement = {}, .members = all}), 0U);
  const SeenRound round{.clock = 1000, .outer_steps = 60, .agreement = {}, .members = owner};
  const Settings settings = Settings::from_map({{"preset", "auto"}, {"sync_every", "16"}});
  RuleState state;
  state.learners = 4, state.round_steps = 16.0;
  RunFacts run;
  run.clock = 1000;
  const StepNumbers outer = step(settings, run, facts_of(settings, state, round, last.sharing(round)), state).outer;
  EXPECT_DOUBLE_EQ(outer.share, 0.25);
  ASSERT_GT(outer.momentum, 0.0);
  EXPECT_NEAR(outer.retraction / (outer.lr * outer.momentum * outer.momentum), 63.0 / 64.0, 1e-9);
}

TEST(RuleFacts, TheFirstLearnerOfARestartedSyncerIsNotAloneAtOnce) {
  const std::vector<SeenMember> one{{.weight = 1.0, .steps = 4}};
  const auto is_alone = [&](bool knows_others, Seconds uptime) {
    const SeenRound round{.agreement = {}, .members = one, .connected = 1, .knows_others = knows_others, .uptime = uptime};
    return facts_of(Settings{}, {}, round, 0).is_alone;
  };
  EXPECT_EQ((std::vector{is_alone(false, 0.0), is_alone(true, 0.0), is_alone(true, kRestartS)}), (std::vector{true, false, true}));
}

TEST(RuleFacts, AStrideIsKnownOnlyForNormalisedAndOrthogonalSteps) {
  EXPECT_EQ((std::vector{stride(0.5, true, 0), stride(0.5, false, 16), stride(0.5, false, 0), stride(1.0, true, 0)}),
            (std::vector{0.5, 0.125, 0.0, 0.0}));
}

}  // namespace
}  // namespace diloco::rule
