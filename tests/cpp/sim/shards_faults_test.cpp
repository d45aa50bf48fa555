// One shard of several dies, one learner of several dies.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

void expect_everybody_merged(const Cluster& run, TimePoint since, const std::vector<FragmentId>& fragments) {
  for (std::size_t i = 0; i < run.options().learners.size(); ++i) {
    for (const FragmentId p : fragments) {
      EXPECT_GT(merges_with(run, "learner-" + std::to_string(i), p, since), 1u) << "learner " << i << " fragment " << p;
    }
  }
}

TEST(ShardFaults, WhileOneShardIsAwayTheOthersGoOn) {
  for (const std::uint32_t shards : {2u, 3u}) {
    Cluster run(short_run(shards, 3));
    run.run_until(40.0);
    const Plan plan = *run.learner(0)->plan();
    const std::uint64_t epoch = run.syncer(1)->epoch();
    std::vector<Version> newest;  // any learner's, by fragment
    for (FragmentId p = 0; p < plan.size(); ++p) {
      newest.push_back({});
      for (std::size_t i = 0; i < 3; ++i) newest[p] = std::max(newest[p], run.learner(i)->stats().versions[p]);
    }
    run.kill_syncer(1);
    run.run_until(70.0);
    for (std::size_t i = 0; i < run.options().learners.size(); ++i) {
      EXPECT_EQ(run.learner(i)->stats().state, "away");
      EXPECT_NE(status(run, 0)["learners"].at(i)["state"], "gone");
      EXPECT_FALSE(run.learner(i)->joined());
    }
    for (std::uint32_t s = 0; s < shards; ++s) {
      if (s != 1) expect_everybody_merged(run, 45.0, fragments_of(plan, s));
    }
    for (const FragmentId p : fragments_of(plan, 1)) EXPECT_EQ(merges_with(run, "", p, 40.0), 0u);

    run.start_syncer(1);
    run.run_until(140.0);
    EXPECT_GT(run.syncer(1)->epoch(), epoch);
    EXPECT_EQ(run.syncer(0)->epoch(), epoch);  // epochs are a shard's own
    for (const FragmentId p : fragments_of(plan, 1)) {
      EXPECT_GT(run.syncer(1)->fragment(p)->version.n, newest[p].n);  // it went on from where the learners were
    }
    EXPECT_EQ(lines_with(run, "shard 1: the global weights are recovered from the learners' anchors"), 1u);
    EXPECT_EQ(lines_with(run, "that progress is lost"), 0u);
    for (std::uint32_t s = 0; s < shards; ++s) expect_everybody_merged(run, 80.0, fragments_of(plan, s));
    for (std::size_t i = 0; i < run.options().learners.size(); ++i) {
      EXPECT_EQ(run.learner(i)->stats().state, "training");
      EXPECT_EQ(run.learner(i)->stats().reconnects, 1u);
      EXPECT_EQ(run.learner(i)->stats().epoch, run.syncer(1)->epoch());
    }
    EXPECT_EQ(lines_with(run, "learner-0: no shard 1 of the syncer at sim"), 1u);
    EXPECT_EQ(lines_with(run, "learner-0: the shard 1 of the syncer at sim is back"), 1u);
    EXPECT_TRUE(ends(run).empty());
    expect_sound(run);
  }
}

// What was sent to one shard and waits to be merged stays known, however often the other one says WELCOME.
TEST(ShardFaults, AConnectionThatKeepsBreakingTouchesNoOtherShard) {
  Cluster run(short_run(2, 2));
  run.run_until(20.0);
  const Plan plan = *run.learner(0)->plan();
  for (TimePoint t = 20.0; t < 80.0; t += 0.37) {
    run.run_until(t);
    run.cut_connections(0, 1);
  }
  run.run_until(120.0);
  EXPECT_GT(run.learner(0)->stats().reconnects, 20u);
  EXPECT_EQ(lines_with(run, "from a copy that is no longer here"), 0u);
  EXPECT_TRUE(run.learner(0)->stats().discarded.empty());
  expect_everybody_merged(run, 20.0, fragments_of(plan, 0));
  expect_everybody_merged(run, 90.0, fragments_of(plan, 1));
  expect_sound(run);
}

TEST(ShardFaults, AKilledLearnerComesBackToAllShards) {
  Cluster run(short_run(2, 3));
  run.run_until(40.0);
  const Plan plan = *run.learner(0)->plan();
  run.kill_learner(2);
  run.run_until(60.0);
  for (FragmentId p = 0; p < plan.size(); ++p) {
    EXPECT_EQ(merges_with(run, "learner-2", p, 45.0), 0u);
    EXPECT_GT(merges_with(run, "learner-0", p, 45.0), 1u);
  }
  run.start_learner(2);
  run.run_until(120.0);
  EXPECT_EQ(run.learner(2)->stats().state, "training");
  EXPECT_TRUE(run.learner(2)->joined());
  for (std::uint32_t s = 0; s < run.options().shards; ++s) {
    expect_everybody_merged(run, 70.0, fragments_of(plan, s));
    const auto learners = status(run, s)["learners"];
    for (const auto& learner : learners) {
      EXPECT_EQ(learner["lives"], learner["id"] == "learner-2" ? 2 : 1);
    }
  }
  expect_sound(run);
}

TEST(ShardFaults, InLockstepAllWaitForAShardThatIsAway) {
  ClusterOptions options = short_run(2, 2);
  Settings& settings = options.settings;
  settings.mode = Mode::kLockstep;
  settings.adopt = Adopt::kOverwrite;
  settings.min_quorum = 2;
  Cluster run(options);
  run.run_until(40.0);
  const Plan plan = *run.learner(0)->plan();
  run.kill_syncer(1);
  run.run_until(60.0);
  std::vector<std::uint64_t> steps;
  for (std::size_t i = 0; i < 2; ++i) {
    EXPECT_TRUE(run.learner(i)->holding());
    const std::string what = run.learner(i)->holding_for();
    EXPECT_EQ(plan.fragments.at(std::stoul(what.substr(what.find(' ')))).shard, 1u) << what;
    steps.push_back(run.learner(i)->stats().steps);
  }
  run.run_until(70.0);
  EXPECT_EQ(run.learner(0)->stats().steps, steps[0]);
  run.start_syncer(1);
  run.run_until(130.0);
  EXPECT_GT(run.learner(0)->stats().steps, steps[0] + 30);
  for (std::uint32_t s = 0; s < 2; ++s) expect_everybody_merged(run, 80.0, fragments_of(plan, s));
  EXPECT_TRUE(ends(run).empty());
  expect_sound(run);
}

// Part of the model would never be synchronised, so one shard is enough to give up.
TEST(ShardFaults, GivesUpForOneShardThatStaysAway) {
  ClusterOptions cluster = short_run(2, 2);
  cluster.hooks.change_learner = [](std::size_t i, LearnerCoreOptions& options) { options.give_up_after_s = i == 0 ? 20.0 : 0.0; };
  Cluster run(cluster);
  run.run_until(30.0);
  run.kill_syncer(1);
  run.run_until(49.0);
  EXPECT_TRUE(ends(run).empty());
  run.run_until(51.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_EQ(ends(run)[0], "learner-0: rejected: no shard 1 of the syncer at sim for 20.0 s (give_up_after_s); start it, or raise "
                           "the limit");
  EXPECT_EQ(run.learner(0)->stats().state, "rejected");
  const auto learners = status(run, 0)["learners"];
  for (const auto& one : learners) EXPECT_EQ(one["state"] == "gone", one["id"] == "learner-0");  // it has left shard 0 too
  EXPECT_EQ(run.learner(1)->stats().state, "away");
}

// Never reached is no better than lost.
TEST(ShardFaults, GivesUpForOneShardThatWasNeverThere) {
  ClusterOptions cluster = short_run(2, 1);
  cluster.hooks.change_learner = [](std::size_t, LearnerCoreOptions& options) { options.give_up_after_s = 20.0; };
  Cluster run(cluster);
  run.kill_syncer(1);
  run.run_until(19.0);
  EXPECT_EQ(run.learner(0)->stats().state, "joining");
  EXPECT_FALSE(run.learner(0)->joined());
  const Plan plan = *run.learner(0)->plan();  // from the one that is there
  for (const FragmentId p : fragments_of(plan, 0)) EXPECT_GT(merges_with(run, "", p, 0.0), 0u);
  run.run_until(25.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_NE(ends(run)[0].find("no shard 1 of the syncer"), std::string::npos) << ends(run)[0];
}

}  // namespace
}  // namespace diloco::sim
