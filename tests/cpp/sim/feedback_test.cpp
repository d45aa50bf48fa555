// Error feedback over lost messages, cut links, deaths and restarts: the invariant `feedback` compares every residual with what
// the last merged copy left out, bit by bit.
#include <cmath>
#include <random>

#include "sim/clusters.h"
#include "sized.h"

namespace diloco::sim {
namespace {

ClusterOptions lossy_cluster(std::uint64_t seed, const char* codec, Adopt adopt) {
  auto options = cluster_of({1.0, 1.3, 2.1}, 8, 4);
  options.settings.adopt = adopt;
  options.settings.set("wire_dtype", codec);
  options.settings.error_feedback = true;
  options.settings.max_carry_steps = 0;
  options.check_values = true;
  options.stop_at_violation = true;
  options.seed = seed;
  options.delay_s = 0.3;
  return options;
}

TEST(Feedback, AndEveryAdoptionCountFromTheRoundedAnchorOf16BitParameters) {
  for (const Dtype dtype : {Dtype::kBf16, Dtype::kF16}) {
    for (const Adopt adopt : {Adopt::kOverwrite, Adopt::kBlend, Adopt::kRebase}) {
      auto options = lossy_cluster(1, "int4", adopt);
      options.settings.wire_bits = 2.0;
      options.settings.error_feedback = adopt != Adopt::kRebase;
      options.settings.downlink_dtype = WireDtype::kF32;
      for (TensorSpec& tensor : options.layout.tensors) tensor.dtype = dtype;
      Cluster cluster(options);
      cluster.run_until(60.0);
      EXPECT_GT(cluster.merges().size(), 10u);
      EXPECT_EQ(cluster.check(), std::vector<std::string>());
    }
  }
}

TEST(Feedback, ChangesOnlyWithWhatWasMergedOverRandomLosses) {
  std::uint64_t merged = 0;
  const std::int64_t seeds = testing::sized("seeds", 40, 1000);
  const char* const codecs[] = {"bf16", "int8", "int4"};
  for (std::int64_t seed = 1; seed <= seeds && !::testing::Test::HasFailure(); ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(static_cast<std::uint64_t>(seed));
    const auto below = [&](std::uint64_t n) { return random() % n; };
    Cluster cluster(lossy_cluster(static_cast<std::uint64_t>(seed), codecs[below(3)], below(2) ? Adopt::kOverwrite : Adopt::kBlend));
    TimePoint now = 0.0;
    for (int turn = 0; turn < 12; ++turn) {
      now += 5.0 + static_cast<double>(below(20));
      cluster.run_until(now);
      const auto learner = static_cast<std::size_t>(below(3));
      switch (below(7)) {
        case 0: cluster.set_line(learner, {.loss = 0.05, .duplicate = 0.02, .reorder = 0.05}); break;
        case 1: cluster.set_line(learner, {.mute = true}); break;
        case 2: cluster.set_line(learner, {}); break;
        case 3: cluster.kill_learner(learner); break;
        case 4: if (!cluster.learner(learner)) cluster.start_learner(learner); break;
        case 5: if (cluster.learner(learner)) cluster.poison(learner); break;
        default: cluster.kill_syncer(); cluster.start_syncer(); break;
      }
    }
    for (std::size_t i = 0; i < 3; ++i) {
      cluster.set_line(i, {});
      if (!cluster.learner(i)) cluster.start_learner(i);
    }
    cluster.run_until(now + 150.0);
    expect_sound(cluster);
    merged += cluster.merges().size();
  }
  EXPECT_GT(merged, 40u * static_cast<std::uint64_t>(seeds));
}

// What is sent and what is left out are all that was done: a single learner whose every contribution is merged ends where one
// ends that sends everything. It works slowly, because what is left out comes many contributions later.
TEST(Feedback, FewBitsReachWhatAllOfThemReach) {
  const auto distance = [](const char* codec, double bits) {
    auto options = cluster_of({1.0}, 4, 2);
    options.settings.adopt = Adopt::kOverwrite;
    options.settings.merge = MergeKind::kMean;
    options.settings.set("wire_dtype", codec);
    options.settings.wire_bits = bits;
    options.settings.error_feedback = options.settings.wire_dtype != WireDtype::kF32;
    options.learners[0].target = 2.0f;
    options.learning_rate = 0.004;
    Cluster cluster(options);
    cluster.run_until(2000.0);
    expect_sound(cluster);
    double worst = 0.0;
    for (const auto& tensor : cluster.global_parameters()) {
      for (const float value : tensor) worst = std::max(worst, std::abs(static_cast<double>(value) - 2.0));
    }
    return worst;
  };
  const double whole = distance("f32", 4.0);
  EXPECT_LT(whole, 0.3);
  for (const double bits : {2.0, 1.0}) EXPECT_LE(distance("int4", bits), whole + 0.05) << bits;
}

}  // namespace
}  // namespace diloco::sim
