// The single messages that feed the budget. sim/mistakes_test.cpp has whole runs.
#include "core/keyed_shard.h"

namespace diloco {
namespace {

struct CountingShard : KeyedShard {
  explicit CountingShard(std::uint64_t budget = 1'000'000, std::uint64_t limit = Settings().max_tokens_per_step)
      : KeyedShard("", {{"max_tokens", std::to_string(budget)}, {"max_tokens_per_step", std::to_string(limit)}}) {}

  // Returns the code of the refusal, or "".
  std::string step(Incarnation who, std::uint64_t tokens) {
    if (!sessions.contains(who))
      join({is_invited ? std::to_string(who) + ".learner-*" : ""}, who, hello_of(std::to_string(who) + ".learner-0"));
    Step& counts = steps[who];
    counts = {counts.clock + 1, counts.steps + 1, counts.tokens + tokens, {}};
    return code_of(say({}, {.type = MessageType::kStep, .incarnation = who}, encode(counts)));
  }
  void finish(Incarnation who, std::uint64_t others) {
    say({}, {.type = MessageType::kFinish, .incarnation = who, .others_tokens = others});
  }
  std::uint64_t tokens() const { return status()["run_tokens"]; }

  std::map<Incarnation, Step> steps;
  bool is_invited = true;
};

TEST(TokenReports, TheVeryFirstStepIsCheckedToo) {
  for (const std::uint64_t budget : {1'000'000ULL, 1'000'000'000'000ULL}) {
    CountingShard shard(budget);
    EXPECT_EQ(shard.step(1, 1'000'000'000), budget == 1'000'000 ? "tokens" : "");
    EXPECT_EQ(shard.tokens(), 0U);
  }
}

TEST(TokenReports, LearnersOfVeryDifferentSizesAndCommonRampsAreBelieved) {
  CountingShard unequal(10'000'000'000), ramp;
  for (std::uint64_t step = 1; step <= 40; ++step) {
    EXPECT_EQ(unequal.step(1, 1), "");
    EXPECT_EQ(unequal.step(2, 16'000'000), "");
    for (const Incarnation who : {1, 2}) EXPECT_EQ(ramp.step(who, 100 * step), "");
  }
}

TEST(TokenReports, ACommonBatchIsBelievedInAShortTrialAndALargerOneIsNot) {
  CountingShard shard(50'000'000);
  shard.step(1, 1);
  EXPECT_EQ(shard.step(2, 5'000'000), "tokens");
  EXPECT_EQ(shard.step(3, 2'000'000), "");
}

TEST(TokenReports, ALearnerOfTheFirstSiteMayLeapToAnyRealBatch) {
  CountingShard shard;
  shard.is_invited = false;
  shard.step(1, 1);
  EXPECT_EQ(shard.step(2, 500'000), "");
  EXPECT_EQ(shard.step(3, 1'000'000'000), "tokens");
  EXPECT_EQ(shard.tokens(), 500'001U);
}

TEST(TokenReports, AGivenLimitReplacesTheComparison) {
  CountingShard usual, limited(1'000'000, 500'000);
  usual.step(1, 10);
  limited.step(1, 10);
  EXPECT_EQ(usual.step(2, 500'000), "tokens");
  EXPECT_EQ(limited.step(2, 500'000), "");
  EXPECT_EQ(limited.tokens(), 500'010U);
  EXPECT_EQ(limited.step(2, 500'001), "tokens");
  EXPECT_EQ(limited.tokens(), 10U);
}

TEST(TokenReports, HelloCannotHideAStepInALongAbsenceOrInItsMergedTokens) {
  CountingShard shard;
  shard.step(1, 10);
  Hello away = shard.hello_of("a.learner-0"), merged = shard.hello_of("a.learner-1");
  away.steps = 10'000;
  away.tokens = 600'000;
  away.largest_step = 500'000;
  merged.adopted = {{1, 1}};
  merged.merged_to = {500'000};
  EXPECT_EQ(shard.join({"a.learner-*"}, 2, away), "tokens");
  EXPECT_EQ(shard.join({"a.learner-*"}, 3, merged), "tokens");
  away.largest_step = 60;
  EXPECT_EQ(shard.join({"a.learner-*"}, 4, away), "");
  EXPECT_EQ(shard.tokens(), 600'010U);
}

TEST(TokenReports, ALeapInFinishNeedsTheWordOfAllWhoTrain) {
  CountingShard shard;
  shard.step(1, 10);
  shard.step(2, 10);
  shard.finish(1, 1'000'000'000);
  EXPECT_EQ(shard.tokens(), 20U);
  shard.finish(2, 999'990);
  EXPECT_EQ(shard.tokens(), 1'000'000U);
}

}  // namespace
}  // namespace diloco
