// The end of a run: the token budget, learners that stay until their work is back, and windows without tokens.
#include <algorithm>
#include <map>
#include <string>
#include <utility>

#include "sim/clusters.h"

namespace diloco::sim {
namespace {

constexpr Seconds kStayS = 600.0;
constexpr std::uint64_t kBudget = 30000;

bool said(const Cluster& cluster, const std::string& text) {
  return std::ranges::any_of(cluster.log_lines(), [&](const std::string& line) { return line.find(text) != std::string::npos; });
}

ClusterOptions with_settings(const std::vector<Seconds>& step_times, const std::map<std::string, std::string>& settings) {
  ClusterOptions options = cluster_of(step_times);
  for (const auto& [name, value] : settings) options.settings.set(name, value);
  return options;
}

// Each of these learners leaves its loop when it sees that the budget is spent, as a script does.
void follow_budget(Cluster& cluster, const std::vector<std::size_t>& learners, TimePoint until, Seconds stay_s = kStayS) {
  while (cluster.now() < until) {
    cluster.run_until(cluster.now() + 0.05);
    for (const std::size_t i : learners) {
      const LearnerCore* core = cluster.learner(i);
      if (core->progress().reached(core->settings().max_tokens)) finish_learner(cluster, i, stay_s, true);
    }
  }
}

void expect_final_model(Cluster& cluster, std::size_t learner) {
  const LearnerStats stats = cluster.learner(learner)->stats();
  EXPECT_EQ(stats.state, "closed") << learner;
  EXPECT_EQ(stats.tokens_outstanding, 0U) << learner;
  EXPECT_EQ(learner_anchors(cluster, learner), cluster.global_parameters()) << learner;
}

TEST(EndOfRun, WorkThatFinishesWhileTheSyncerRecoversIsMerged) {
  for (const bool keeps_state : {false, true}) {
    ClusterOptions options = with_settings({1.0}, {{"preset", "auto"}});
    options.settings.max_tokens = 6000;
    options.keeps_state = keeps_state;
    Cluster cluster(options);
    cluster.at(55.5, [&] { cluster.kill_syncer(); });
    cluster.at(57.5, [&] { cluster.start_syncer(); });
    follow_budget(cluster, {0}, 100.0);
    expect_sound(cluster);
    expect_final_model(cluster, 0);
    const LearnerStats stats = cluster.learner(0)->stats();
    EXPECT_EQ(stats.tokens_merged, 6000 * stats.versions.size()) << keeps_state;
  }
}

void expect_work_of_outage(std::uint32_t restarted, std::uint32_t shards, Seconds step_s, Seconds gap_s) {
  SCOPED_TRACE(::testing::Message() << restarted << " of " << shards << " shards, steps of " << step_s << " s, gaps of " << gap_s << " s");
  ClusterOptions options = with_settings({step_s, step_s, step_s}, {{"preset", "auto"}});
  options.shards = shards;
  for (LearnerSpec& learner : options.learners) learner.pauses = {{299.5 * step_s, 1000 * step_s}};
  Cluster cluster(options);
  cluster.run_until(100 * step_s);
  for (std::uint32_t shard = 0; shard < restarted; ++shard) cluster.kill_syncer(shard);
  cluster.run_until(300 * step_s);
  for (std::uint32_t shard = 0; shard < restarted; ++shard) cluster.start_syncer(shard);
  cluster.run_until(cluster.now() + 30.0);
  for (std::size_t i = 0; i < 3; ++i) {
    finish_learner(cluster, i, kStayS, true);
    cluster.run_until(cluster.now() + gap_s);
  }
  cluster.run_until(cluster.now() + 60.0);
  expect_sound(cluster);
  for (std::size_t i = 0; i < 3; ++i) {
    const LearnerStats stats = cluster.learner(i)->stats();
    EXPECT_EQ(stats.tokens_merged, stats.tokens * stats.versions.size()) << i;
  }
}

// The later ones have not reached a step boundary since the restart, as during an evaluation.
TEST(EndOfRun, LearnersThatFinishInTurnAfterARestartKeepTheWorkOfTheOutage) {
  for (const auto& [restarted, shards] : {std::pair{1U, 1U}, {1U, 2U}, {2U, 2U}}) {
    for (const Seconds step_s : {1.0, 120.0}) {
      for (const Seconds gap_s : {0.01, 0.1, 1.0, 5.0}) expect_work_of_outage(restarted, shards, step_s, gap_s);
    }
  }
}

TEST(EndOfRun, ALearnerThatDropsItsLastWorkSaysSo) {
  for (const bool drops_at_last_step : {false, true}) {
    SCOPED_TRACE(drops_at_last_step);
    Cluster cluster(with_settings({1.0, 1.0}, {{"preset", "auto"}}));
    const auto stats = [&] { return cluster.learner(1)->stats(); };
    cluster.run_until(100.0);
    cluster.partition_learner(1, true);
    cluster.run_until(400.0);
    cluster.partition_learner(1, false);
    while (drops_at_last_step ? stats().discarded.empty() : stats().state == "away") cluster.run_until(cluster.now() + 0.01);
    finish_learner(cluster, 1, kStayS, true);
    cluster.run_until(500.0);
    expect_sound(cluster);
    EXPECT_GT(stats().discarded["carry_limit"], 0U);
    EXPECT_TRUE(said(cluster, "steps of this learner are not in the model"));
  }
}

TEST(EndOfRun, ARestartedSyncerKnowsWhatEveryLearnerHasTrainedOn) {
  ClusterOptions options = with_settings({1.0, 1.0}, {});
  options.settings.max_tokens = kBudget;
  options.keeps_state = true;
  Cluster cluster(options);
  cluster.at(100.5, [&] { cluster.kill_learner(1); });
  follow_budget(cluster, {0}, 218.0);  // It makes up for the ten steps that some fragment lacks.
  const nlohmann::json trained = {{"learner-0", kBudget - 9000}, {"learner-1", 10000}};
  const Tensors final_weights = cluster.global_parameters();
  cluster.kill_syncer();
  cluster.start_syncer();
  EXPECT_EQ(status(cluster)["trained"], trained);
  cluster.start_learner(1);
  follow_budget(cluster, {1}, 250.0);
  expect_sound(cluster);
  EXPECT_EQ(cluster.steps(1), 0U);
  EXPECT_EQ(status(cluster)["run_tokens"], kBudget);
  EXPECT_EQ(learner_anchors(cluster, 1), final_weights);
}

TEST(EndOfRun, AllLearnersHoldTheSyncersWeightsAtTheEndOfTheBudget) {
  const std::vector<std::map<std::string, std::string>> runs = {
      {},
      {{"min_quorum", "3"}},
      {{"preset", "auto"}},
      {{"downlink_dtype", "int4"}},
      {{"mode", "lockstep"}},
      {{"mode", "lockstep"}, {"min_quorum", "3"}},
      {{"adopt", "overwrite"}},
      {{"trigger", "arrival"}, {"grace", "none"}},
      {{"payload_memory_bytes", "200"}},
  };
  for (const auto& settings : runs) {
    SCOPED_TRACE(nlohmann::json(settings).dump());
    ClusterOptions options = with_settings({1.0, 1.3, 2.1}, settings);
    options.settings.max_tokens = kBudget;
    if (options.settings.payload_memory_bytes > 0) options.payload_memory_bytes = options.settings.payload_memory_bytes;
    Cluster cluster(options);
    follow_budget(cluster, {0, 1, 2}, 300.0);
    expect_sound(cluster);
    std::uint64_t tokens = 0;
    for (std::size_t i = 0; i < 3; ++i) {
      expect_final_model(cluster, i);
      const LearnerStats stats = cluster.learner(i)->stats();
      tokens += stats.tokens;
      const bool keeps_all = options.settings.adopt == Adopt::kRebase;
      EXPECT_TRUE(!keeps_all || stats.tokens_merged == stats.tokens * stats.versions.size()) << i;
    }
    EXPECT_GE(tokens, kBudget);
    EXPECT_LE(tokens, kBudget + 200);  // each of the others may have been in a step
    EXPECT_EQ(status(cluster)["run_tokens"], tokens);
    EXPECT_EQ(status(cluster)["ended"], true);
    EXPECT_FALSE(said(cluster, "export"));
  }
}

TEST(EndOfRun, TheLastRoundsHaveEverybody) {
  Cluster cluster(with_settings({1.0, 1.0, 7.0}, {{"max_tokens", "30000"}}));
  follow_budget(cluster, {0, 1, 2}, 300.0);
  std::map<FragmentId, std::size_t> last;
  for (const MergeRecord& merge : cluster.merges()) last[merge.fragment] = merge.members.size();
  EXPECT_GE(std::ranges::count_if(last, [](const auto& entry) { return entry.second == 3; }), 5);  // one may just have been synced
}

TEST(EndOfRun, ProgressIsLiveAndTheSameForFastSlowAndLateLearners) {
  ClusterOptions options = with_settings({0.1, 5.0, 1.0}, {{"max_tokens", "200000"}, {"sync_every", "500"}});
  options.learners[2].start_s = 50.0;
  Cluster cluster(options);
  for (const TimePoint at : {60.05, 77.35, 120.75}) {
    cluster.run_until(at);
    const auto truth = static_cast<double>(100 * (cluster.steps(0) + cluster.steps(1) + cluster.steps(2)));
    for (std::size_t i = 0; i < 3; ++i) {
      const LearnerStats stats = cluster.learner(i)->stats();
      EXPECT_NEAR(static_cast<double>(stats.run_tokens), truth, 300.0) << i;  // a thousandth of the budget, and one step
      EXPECT_NEAR(static_cast<double>(stats.run_clock), static_cast<double>(cluster.steps(0)), 11.0) << i;
    }
  }
}

TEST(EndOfRun, TheBudgetOutlivesTheSyncerAndAllLearners) {
  ClusterOptions options = with_settings({1.0, 1.0}, {{"max_tokens", "30000"}});
  options.keeps_state = true;
  Cluster cluster(options);
  cluster.run_until(100.5);
  finish_learner(cluster, 0, kStayS, true);
  finish_learner(cluster, 1, kStayS, true);
  cluster.run_until(110.0);
  cluster.kill_syncer();
  cluster.start_syncer();
  cluster.start_learner(0);
  cluster.run_until(120.5);
  EXPECT_EQ(cluster.learner(0)->stats().run_tokens, 20000 + (100 * cluster.steps(0)));
  follow_budget(cluster, {0}, 250.0);
  EXPECT_EQ(cluster.steps(0), 100U);
  expect_final_model(cluster, 0);
  expect_sound(cluster);
}

TEST(EndOfRun, ALearnerThatComesTooLateGetsTheSameModelAndIsTold) {
  for (const char* mode : {"decoupled", "lockstep"}) {
    SCOPED_TRACE(mode);
    Cluster cluster(with_settings({1.0, 1.0}, {{"max_tokens", "10000"}, {"mode", mode}}));
    follow_budget(cluster, {0}, 150.0);  // the other one does not look at the budget
    expect_final_model(cluster, 0);
    EXPECT_TRUE(said(cluster, "learner-1: the run's budget of max_tokens = 10000 is spent and this learner keeps training"));
    finish_learner(cluster, 1, kStayS, true);
    cluster.run_until(160.0);
    expect_final_model(cluster, 0);
    expect_final_model(cluster, 1);
    EXPECT_TRUE(said(cluster, "learner-1: the run had ended before this learner finished"));
  }
}

TEST(EndOfRun, ADeadLearnerIsNotWaitedFor) {
  Cluster cluster(with_settings({1.0, 1.0}, {{"max_tokens", "10000"}, {"min_quorum", "2"}}));
  cluster.run_until(45.5);
  cluster.kill_learner(1);
  follow_budget(cluster, {0}, 50.0);
  const std::uint64_t rest = 10000 - status(cluster)["counted_tokens"]["learner-1"].get<std::uint64_t>();
  follow_budget(cluster, {0}, (static_cast<double>(rest) / 100) + 3.0);
  expect_final_model(cluster, 0);
  EXPECT_EQ(cluster.learner(0)->stats().tokens_merged, 6 * rest);
  expect_sound(cluster);
}

TEST(Stay, InLockstepALearnerThatPausesBeforeItsLastStepsIsWaitedFor) {
  ClusterOptions options = with_settings({1.0, 1.0}, {{"mode", "lockstep"}, {"min_quorum", "2"}});
  options.learners[1].pauses = {{49.5, 90.0}};
  Cluster cluster(options);
  cluster.run_until(50.5);
  finish_learner(cluster, 0, kStayS, true);
  cluster.run_until(92.0);
  finish_learner(cluster, 1, kStayS, true);
  cluster.run_until(95.0);
  expect_final_model(cluster, 0);
  expect_final_model(cluster, 1);
  EXPECT_FALSE(said(cluster, "export"));
}

TEST(Stay, ALearnerThatHasFinishedMayAddAStep) {
  for (const std::uint32_t shards : {1, 2}) {
    ClusterOptions options = with_settings({1.0, 1.0}, {{"preset", "auto"}});
    options.shards = shards;
    Cluster cluster(options);
    cluster.run_until(300.5);
    let_linger(cluster, 0);
    for (const std::size_t i : {0, 1}) finish_learner(cluster, i, kStayS, true);
    cluster.run_until(310.0);
    const auto before = cluster.global_parameters();
    const std::uint64_t steps = cluster.learner(0)->stats().steps;
    resume_learner(cluster, 0);
    cluster.run_until(311.5);
    const nlohmann::json rows = status(cluster)["learners"];
    for (const auto& row : rows) EXPECT_EQ(row["finished"], row["id"] == "learner-1");
    finish_learner(cluster, 0, kStayS, true);
    cluster.run_until(320.0);
    EXPECT_EQ(cluster.learner(0)->stats().steps, steps + 1);
    EXPECT_NE(cluster.global_parameters(), before);
    expect_final_model(cluster, 0);
  }
}

// Among these moments is one at which the other learner's step opens a round while that work is being validated.
TEST(Stay, LastWorkIsAskedForOnceWheneverItsRoundOpens) {
  for (const char* mode : {"lockstep", "decoupled"}) {
    for (int moment = 0; moment < 200 && !HasFailure(); ++moment) {
      SCOPED_TRACE(::testing::Message() << mode << ", moment " << moment);
      ClusterOptions options = with_settings({1.0, 1.0}, {{"mode", mode}, {"min_quorum", "2"}});
      options.delay_s = 0.001;
      options.learners[1].pauses = {{13.5, 14.0}};
      Cluster cluster(options);
      cluster.run_until(14.495 + 0.00007 * moment);
      finish_learner(cluster, 0, kStayS, true);
      cluster.run_until(14.8);
      finish_learner(cluster, 1, kStayS, true);
      cluster.run_until(17.0);
      expect_final_model(cluster, 0);
      expect_final_model(cluster, 1);
      EXPECT_FALSE(said(cluster, "held already"));
      expect_sound(cluster);
    }
  }
}

TEST(Stay, WorkComesBackWithTheScheduledRoundsWhileOthersTrain) {
  for (const auto& settings : std::vector<std::map<std::string, std::string>>{{}, {{"min_quorum", "2"}}, {{"mode", "lockstep"}}}) {
    SCOPED_TRACE(nlohmann::json(settings).dump());
    Cluster cluster(with_settings({1.0, 1.0}, settings));
    cluster.run_until(50.5);
    finish_learner(cluster, 0, kStayS, true);
    cluster.run_until(66.0);
    const LearnerStats stats = cluster.learner(0)->stats();
    EXPECT_EQ(stats.state, "closed");
    EXPECT_EQ(stats.tokens_merged, 6 * stats.tokens);

    cluster.run_until(100.5);
    finish_learner(cluster, 1, kStayS, true);
    cluster.run_until(102.0);
    expect_final_model(cluster, 1);
    EXPECT_EQ(cluster.merged_fraction("learner-1"), 1.0);
    EXPECT_FALSE(said(cluster, "export"));
    expect_sound(cluster);
  }
}

TEST(Stay, LearnersThatMakeNoStepsAreNotWaitedFor) {
  ClusterOptions options = cluster_of({1.0, 1.0});
  options.learners[1].pauses = {{40.0, 1000.0}};
  Cluster cluster(options);
  cluster.run_until(50.5);
  finish_learner(cluster, 0, kStayS, true);
  cluster.run_until(52.0);
  expect_final_model(cluster, 0);
  expect_sound(cluster);
}

TEST(Stay, ALearnerWithoutAStepFinishesButIsNoPartOfTheLastQuorum) {
  Cluster cluster(with_settings({1.0, 1000.0}, {{"min_quorum", "2"}}));
  cluster.run_until(20.5);
  finish_learner(cluster, 1, kStayS, true);
  cluster.run_until(21.5);
  EXPECT_EQ(cluster.learner(1)->stats().state, "closed");
  EXPECT_EQ(cluster.steps(1), 0U);
  finish_learner(cluster, 0, kStayS, true);
  cluster.run_until(25.0);
  EXPECT_TRUE(said(cluster, "fewer than min_quorum = 2"));
  EXPECT_TRUE(cluster.merges().empty());
}

TEST(Stay, ItIsToldAtOnceWhyItsWorkWillNotBeMerged) {
  Cluster alone(with_settings({1.0}, {{"min_quorum", "2"}}));
  alone.run_until(20.5);
  finish_learner(alone, 0, kStayS, true);
  alone.run_until(22.0);
  EXPECT_EQ(alone.learner(0)->stats().state, "closed");
  EXPECT_TRUE(said(alone, "last 2000 tokens are delivered, but have not returned merged: fewer than min_quorum = 2"));
  EXPECT_TRUE(alone.merges().empty());

  Cluster paused(cluster_of({1.0, 1.0}));
  paused.run_until(20.5);
  ASSERT_TRUE(give_order(paused, {"pause", Order::kPause, {}, {}, 0.0}).done);
  finish_learner(paused, 0, kStayS, true);
  paused.run_until(22.0);
  EXPECT_TRUE(said(paused, "have not returned merged: merging is paused"));
}

TEST(Stay, ItEndsWithItsTimeLimitOrWithoutASyncer) {
  Cluster cluster(cluster_of({1.0, 1.0, 1.0}));
  cluster.run_until(50.5);
  finish_learner(cluster, 0, 2.0, true);
  finish_learner(cluster, 1, kStayS, true);
  cluster.run_until(52.6);
  EXPECT_EQ(cluster.learner(0)->stats().state, "closed");
  EXPECT_TRUE(said(cluster, "have not returned merged: the time limit is over"));
  cluster.kill_syncer();
  cluster.run_until(65.0);
  EXPECT_EQ(cluster.learner(1)->stats().state, "closed");
  EXPECT_TRUE(said(cluster, "have not returned merged: the syncer is unreachable"));
}

// `idle(learner, step)`: that step has no tokens.
ClusterOptions with_idle_steps(const std::function<bool(std::size_t, std::uint64_t)>& idle, std::uint32_t quorum, std::uint32_t overlap) {
  ClusterOptions options = with_settings({1.0, 1.0}, {{"mode", "lockstep"}});
  options.settings.min_quorum = quorum;
  options.settings.overlap_steps = overlap;
  options.training.step = [idle, steps = std::vector<std::uint64_t>(2)](std::size_t i, Tensors& local) mutable -> std::uint64_t {
    if (idle(i, ++steps[i])) return 0;
    for (auto& tensor : local) tensor[0] += 0.01F;
    return 100;
  };
  // These presume that every step has tokens: they count steps by tokens, and expect work from every learner that steps.
  options.unchecked = {"counters", "no_starvation"};
  return options;
}

TEST(IdleWindows, InLockstepALearnerWithoutTokensHoldsNobodyUp) {
  for (const auto& [quorum, overlap] : {std::pair{1U, 0U}, {2U, 0U}, {1U, 2U}, {2U, 2U}}) {
    SCOPED_TRACE(::testing::Message() << "quorum " << quorum << ", overlap " << overlap);
    Cluster cluster(with_idle_steps([](std::size_t i, std::uint64_t step) { return i == 1 && step > 20 && step < 150; }, quorum, overlap));
    cluster.run_until(120.0);
    EXPECT_GT(cluster.steps(0), 110U);
    EXPECT_LT(cluster.longest_hold(0), 1.0);
    cluster.run_until(240.0);
    EXPECT_GT(merges_with(cluster, "learner-1", 0, 170.0), 4U);
    expect_sound(cluster);
  }
}

TEST(IdleWindows, InLockstepTheRunGoesOnAfterAllWereWithoutTokens) {
  for (const std::uint32_t overlap : {0U, 2U}) {
    Cluster cluster(with_idle_steps([](std::size_t, std::uint64_t step) { return step > 20 && step < 70; }, 2, overlap));
    cluster.run_until(200.0);
    EXPECT_GT(cluster.steps(0), 170U);
    EXPECT_GT(merges_with(cluster, "learner-0", 0, 120.0), 4U);
    EXPECT_GT(merges_with(cluster, "learner-1", 0, 120.0), 4U);
    expect_sound(cluster);
  }
}

}  // namespace
}  // namespace diloco::sim
