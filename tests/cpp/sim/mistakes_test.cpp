// The last of three learners makes a mistake under the preset auto, and the others must not notice.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

// `step` gets the learner, the number of its step and its variance, and returns the step's tokens.
ClusterOptions mistaken_run(std::uint32_t shards, const std::function<std::uint64_t(std::size_t, std::uint64_t, float&)>& step) {
  ClusterOptions options = cluster_of({1.0, 1.0, 1.0});
  options.settings = Settings::from_map({{"preset", "auto"}, {"sync_every", "4"}, {"num_fragments", "2"}, {"max_tokens", "1000000"}});
  options.shards = shards;
  options.layout.tensors.push_back({"norm.running_var", {4}, Dtype::kF32, {}, true, "float32"});
  options.training.begin = [](std::size_t, Tensors& local) {
    for (auto& tensor : local) std::ranges::fill(tensor, 1.0F);
  };
  options.training.step = [step, steps = std::vector<std::uint64_t>(3)](std::size_t learner, Tensors& local) mutable {
    return step(learner, ++steps[learner], local.back()[1]);
  };
  return options;
}

void expect_only_the_last_is_out(Cluster& cluster) {
  cluster.run_until(60.0);
  EXPECT_EQ(ends(cluster).size(), 1U);
  EXPECT_EQ(lines_with(cluster, "learner-2: rejected: learner 'learner-2' has counted"), 1U);
  EXPECT_LT(cluster.learner(0)->progress().tokens, 25'000U);
  EXPECT_GT(merges_with(cluster, "learner-0", 0, 50.0), 0U);
}

TEST(Mistakes, OneOutsizedStepSpendsNoBudget) {
  for (const std::uint32_t shards : {1, 2}) {
    for (const std::uint64_t at : {1, 12, 13, 25}) {  // The last one is made while the syncer is away.
      SCOPED_TRACE(at);
      Cluster cluster(
          mistaken_run(shards, [at](std::size_t who, std::uint64_t step, float&) { return who == 2 && step == at ? 1'000'000'000 : 100; }));
      cluster.at(20.0, [&] { cluster.kill_syncer(); });
      cluster.at(30.0, [&] { cluster.start_syncer(); });
      expect_only_the_last_is_out(cluster);
    }
  }
}

TEST(Mistakes, ARunningTotalIsStoppedEarly) {
  Cluster cluster(mistaken_run(1, [](std::size_t who, std::uint64_t step, float&) { return who == 2 ? 100 * step : 100; }));
  expect_only_the_last_is_out(cluster);
}

TEST(Mistakes, AnOutsizedVarianceReachesNobody) {
  for (const auto& fault : {std::pair(1U, 1e30F), std::pair(20U, 1e30F), std::pair(20U, 1e8F)}) {
    float largest = 0.0F;
    Cluster cluster(mistaken_run(1, [&](std::size_t who, std::uint64_t step, float& variance) {
      if (who != 2) largest = std::max(largest, variance);
      // A simulated learner overwrites its buffers at each adoption, so the fault lasts for a whole sync.
      if (who == 2 && step >= fault.first && step < fault.first + 4) variance = fault.second;
      return 100;
    }));
    cluster.run_until(40.0);
    EXPECT_EQ(largest, 1.0F);
    EXPECT_TRUE(status(cluster)["refused"].contains("buffer"));
    EXPECT_GT(merges_with(cluster, "learner-2", 0, 30.0), 0U);
  }
}

TEST(Mistakes, AVarianceThatIsLargeOnAllLearnersIsMerged) {
  for (const std::uint64_t from : {1, 20}) {
    Cluster cluster(mistaken_run(1, [from](std::size_t, std::uint64_t step, float& variance) {
      if (step >= from) variance = 1e12F;
      return 100;
    }));
    cluster.run_until(40.0);
    EXPECT_FLOAT_EQ(cluster.global_parameters().back()[1], 1e12F);
    EXPECT_TRUE(ends(cluster).empty());
    EXPECT_EQ(status(cluster)["refused"].contains("buffer"), from > 1);
  }
}

}  // namespace
}  // namespace diloco::sim
