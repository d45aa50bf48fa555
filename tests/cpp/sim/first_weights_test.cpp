// Whose weights a run has. Learner 0 starts with 1000 everywhere and the others with 0, and no step changes them.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

struct WhoseWeights : ::testing::TestWithParam<std::tuple<std::uint32_t, bool>> {
  WhoseWeights() {
    std::tie(options.shards, options.keeps_state) = GetParam();
    options.persist_s = 0.02;
    options.training.begin = [](std::size_t learner, Tensors& local) {
      for (auto& tensor : local) std::ranges::fill(tensor, learner == 0 ? 1000.0F : 0.0F);
    };
    options.training.step = [this](std::size_t learner, Tensors&) { return learner == 1 && evaluates ? 0 : 100; };
    options.hooks.change_learner = [this](std::size_t learner, LearnerCoreOptions& core) { core.source = sources.at(learner); };
    options.hooks.change_shard = [this](std::uint32_t, SyncerCoreOptions& core) {
      if (loses_disk) core.saved = nullptr, core.epoch_floor = 0;
      core.awaits_weights = awaits;
      core.launched = launched;
    };
  }
  void restart(Cluster& cluster, bool without_disk) {
    loses_disk = without_disk;
    for (std::uint32_t shard = 0; shard < options.shards; ++shard) cluster.kill_syncer(shard), cluster.start_syncer(shard);
  }
  // Learner 0 trains alone and is then suspended. Learner 1 comes to a syncer that has lost everything.
  std::unique_ptr<Cluster> rebuilt(bool awaits_weights = false) {
    options.learners[1].start_s = 31.0;
    auto cluster = std::make_unique<Cluster>(options);
    cluster->run_until(30.0);
    cluster->freeze_learner(0, true);
    awaits = awaits_weights;
    restart(*cluster, true);
    return cluster;
  }
  static void wake(Cluster& cluster, TimePoint at) {
    cluster.run_until(at);
    cluster.freeze_learner(0, false);
    cluster.run_until(at + 30.0);
  }
  static bool all_are(float value, const Tensors& tensors) {
    return !tensors.empty() && std::ranges::all_of(tensors, [value](const auto& tensor) { return tensor.front() == value; });
  }

  ClusterOptions options = cluster_of({1.0, 1.0}, 6, 4);
  std::array<Source, 2> sources = {};
  bool evaluates = false, loses_disk = false, awaits = false, launched = false;
};

TEST_P(WhoseWeights, ThoseOfAnEvaluatorGiveWayAtAnyMomentAndItGetsTheRightOnes) {
  evaluates = true;
  sources[0] = Source::kOptimizer;
  for (const Seconds later : {0.005, 0.02, 0.04, 0.06, 0.08, 0.1, 0.12, 0.5, 20.0}) {
    options.learners[0].start_s = later;
    Cluster cluster(options);
    cluster.run_until(later + 0.9);
    EXPECT_EQ(status(cluster)["fragments"][0]["version"][1], 0) << later;
    cluster.run_until(later + 20.0);
    EXPECT_TRUE(all_are(1000.0F, cluster.global_parameters()) && all_are(1000.0F, learner_anchors(cluster, 1))) << later;
    EXPECT_GT(merges_with(cluster, "learner-0", 0), 0U);
  }
}

TEST_P(WhoseWeights, ThoseOfABareLearnerThatTrainsStayEvenUnderTheLauncher) {
  launched = true;
  sources[1] = Source::kLaunchedOptimizer;
  options.learners[1].start_s = 20.0;
  Cluster cluster(options);
  cluster.run_until(0.9);
  EXPECT_TRUE(cluster.global_parameters().empty());
  cluster.run_until(40.0);
  EXPECT_TRUE(all_are(1000.0F, learner_anchors(cluster, 1)));
}

TEST_P(WhoseWeights, ALateLearnerKeepsItsTrainedOnesAndTheAdviceBringsThemBack) {
  for (const TimePoint back : {45.0, 120.0}) {
    const auto cluster = rebuilt();
    wake(*cluster, back);
    EXPECT_TRUE(all_are(1000.0F, learner_anchors(*cluster, 0)));
    EXPECT_GT(lines_with(*cluster, "start it again without its stored state"), 0U);
    cluster->kill_learner(1);
    restart(*cluster, true);
    cluster->run_until(back + 50.0);
    EXPECT_TRUE(all_are(1000.0F, cluster->global_parameters()));
  }
}

TEST_P(WhoseWeights, ItKeepsThemAfterTheNewRunsSyncerHasRestarted) {
  for (const Seconds later : {0.0, 1.0, 20.0}) {
    const auto cluster = rebuilt();
    cluster->run_until(100.0);
    restart(*cluster, false);
    wake(*cluster, 100.0 + later);
    EXPECT_TRUE(all_are(1000.0F, learner_anchors(*cluster, 0))) << later;
  }
}

TEST_P(WhoseWeights, TrainedOnesReplaceUntrainedOnesOfALaterEpoch) {
  options.learners[1].step_s = 1000.0;
  for (const Seconds later : {0.0, 10.0}) {
    const auto cluster = rebuilt();
    for (const TimePoint at : {40.0, 50.0}) cluster->run_until(at), restart(*cluster, false);
    wake(*cluster, 50.0 + later);
    EXPECT_TRUE(all_are(1000.0F, cluster->global_parameters())) << later;
  }
}

TEST_P(WhoseWeights, ASyncerThatAwaitsThemTakesNoneFromAFreshLearner) {
  const auto cluster = rebuilt(true);
  cluster->run_until(100.0);
  EXPECT_TRUE(status(*cluster)["waiting"].get<std::string>().ends_with("holds the run's weights may bring them"));
  wake(*cluster, 100.0);
  EXPECT_TRUE(all_are(1000.0F, learner_anchors(*cluster, 1)));
  cluster->kill_learner(0);
  cluster->kill_learner(1);
  restart(*cluster, false);
  cluster->start_learner(1);
  cluster->run_until(150.0);
  EXPECT_EQ(all_are(1000.0F, learner_anchors(*cluster, 1)), options.keeps_state);
}

// Such is the state of a site that has taken a run over. The syncer dies before it has stored its first merge.
TEST(NamelessWeights, ALearnerThatHasGoneOnFromThemIsAdmitted) {
  ClusterOptions options = cluster_of({1.0}, 12, 2);
  options.keeps_state = true;
  std::shared_ptr<SavedRun> inherited;
  options.hooks.change_shard = [&](std::uint32_t, SyncerCoreOptions& core) {
    if (!core.saved) return;
    if (!inherited) inherited = std::make_shared<SavedRun>(*core.saved);
    for (auto& fragment : inherited->fragments) {
      if (fragment) fragment->merged.clear();
    }
    core.saved = inherited;
  };
  Cluster cluster(options);
  cluster.run_until(30.0);
  cluster.kill_learner(0);
  cluster.kill_syncer();
  cluster.start_syncer();
  cluster.start_learner(0);
  while (cluster.learner(0)->stats().contributions_merged == 0 && cluster.now() < 60.0) cluster.run_until(cluster.now() + 0.5);
  ASSERT_EQ(cluster.learner(0)->stats().contributions_merged, 1U);
  cluster.kill_syncer();
  cluster.start_syncer();
  cluster.run_until(90.0);
  EXPECT_GT(merges_with(cluster, "learner-0", 0, 70.0), 0U);
}

INSTANTIATE_TEST_SUITE_P(ShardsAndState, WhoseWeights, ::testing::Combine(::testing::Values(1U, 2U), ::testing::Bool()));

}  // namespace
}  // namespace diloco::sim
