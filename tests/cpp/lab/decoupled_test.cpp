// The virtual cluster with learners that pause, and the lab's runs on it.
#include "diloco/lab/decoupled.h"

#include <gtest/gtest.h>

#include "diloco/base/errors.h"

namespace diloco::lab {
namespace {

DecoupledRun run_of(std::uint32_t learners, double chips, Seconds horizon_s, std::uint32_t quorum = 1) {
  DecoupledRun run;
  run.settings.sync_every = run.settings.num_fragments = 6;
  run.settings.min_quorum = quorum;
  run.horizon_s = horizon_s;
  for (std::uint32_t i = 0; i < learners; ++i) {
    DecoupledLearner learner;
    learner.jitter = 0.1;
    if (chips > 0.0) {
      Failures failures;
      failures.chips = chips / learners;
      failures.downscale_s = 8.0;
      failures.upscale_s = 22.0;
      learner.life = sample_timeline(failures, horizon_s, 10 + i);
    }
    run.learners.push_back(learner);
  }
  return run;
}

TEST(LabDecoupled, WithoutFailuresAllWorkIsDoneAndMerged) {
  const DecoupledResult result = run_decoupled(run_of(3, 0.0, 1000.0));
  EXPECT_NEAR(result.goodput, 1.0, 0.01);
  EXPECT_GT(result.merged_goodput, result.goodput - 0.015);
  EXPECT_NEAR(result.uptime, 1.0, 1e-9);
  EXPECT_NEAR(result.outer_progress, 1.0, 0.02);
  EXPECT_NEAR(result.members, 3.0, 0.05);
  EXPECT_TRUE(result.violations.empty()) << result.violations.front();
}

TEST(LabDecoupled, GoodputIsThatOfTheLivesAndTheCoreMergesIt) {
  const DecoupledRun run = run_of(4, 2.4e6, 1800.0);
  double work = 0.0;
  for (const auto& learner : run.learners) work += learner.life.work_s / run.horizon_s / 4.0;
  const DecoupledResult result = run_decoupled(run);
  EXPECT_NEAR(result.goodput, work, 0.005);
  EXPECT_LE(result.merged_goodput, result.goodput);
  EXPECT_GT(result.merged_goodput, result.goodput - 0.01);
  EXPECT_GT(result.failures, 50u);
  EXPECT_GT(result.core_events, 10000u);
  EXPECT_TRUE(result.violations.empty()) << result.violations.front();
}

TEST(LabDecoupled, AQuorumOfAllLowersOuterProgressAndNotGoodput) {
  const DecoupledResult one = run_decoupled(run_of(4, 2.4e6, 900.0));
  const DecoupledResult all = run_decoupled(run_of(4, 2.4e6, 900.0, 4));
  EXPECT_GT(one.outer_progress, 0.95);
  EXPECT_LT(all.outer_progress, one.outer_progress - 0.1);
  EXPECT_NEAR(all.goodput, one.goodput, 0.01);  // nobody waits
  EXPECT_NEAR(all.members, 4.0, 1e-9);
}

TEST(LabDecoupled, TheSameSeedIsTheSameRun) {
  const auto events = [] { return run_decoupled(run_of(2, 1.2e6, 600.0)).core_events; };
  EXPECT_EQ(events(), events());
}

TEST(LabDecoupled, AStepGoesOnAfterAPauseAndTheConnectionLives) {
  DecoupledRun run = run_of(2, 0.0, 400.0);
  for (auto& learner : run.learners) learner.jitter = 0.0;
  Timeline& life = run.learners[1].life;
  life.slices = 1;
  life.spans = {{0.0, 100.5, Doing::kTrains, 1}, {100.5, 300.25, Doing::kRestarts, 1}, {300.25, 400.0, Doing::kTrains, 1}};
  const DecoupledResult result = run_decoupled(run);
  // 400 steps, and 200.25 s of steps.
  EXPECT_NEAR(result.goodput * 800.0, 600.0, 2.0);
  EXPECT_GT(result.merged_goodput, result.goodput - 0.02);
  EXPECT_NEAR(result.outer_progress, 1.0, 0.02);
  EXPECT_TRUE(result.violations.empty()) << result.violations.front();
}

TEST(LabDecoupled, MoreThanThereAreIsNoQuorum) {
  EXPECT_THROW(run_decoupled(run_of(2, 0.0, 100.0, 3)), ConfigError);
}

TEST(SimPauses, MustFollowEachOther) {
  sim::ClusterOptions options;
  options.layout = sim::small_layout(1);
  options.learners.resize(1);
  options.learners[0].id = "a";
  options.learners[0].pauses = {{5.0, 7.0}, {6.0, 8.0}};
  EXPECT_THROW(sim::Cluster{options}, ConfigError);
}

}  // namespace
}  // namespace diloco::lab
