// One connection of a learner goes silent while the others live, and links that only look like that.
#include <tuple>

#include "sim/clusters.h"

namespace diloco::sim {
namespace {

enum class Ways : std::uint8_t { kUp, kDown, kBoth };
class OneSilentConnection : public ::testing::TestWithParam<std::tuple<int, Ways>> {};

TEST_P(OneSilentConnection, IsNoticedAndTheLearnerIsMergedAgain) {
  const auto [number, ways] = GetParam();
  auto options = short_run(2, 2);
  options.settings.lanes = 3;
  options.settings.chunk_bytes = 64;
  Cluster cluster(options);
  cluster.run_until(30.3);
  if (ways != Ways::kDown) cluster.silence_connection(1, static_cast<Channel>(number), true, 1);
  if (ways != Ways::kUp) cluster.silence_connection(1, static_cast<Channel>(number), false, 1);
  const TimePoint back = cluster.now() + (2 * options.settings.heartbeat_timeout_s) + (2 * options.settings.heartbeat_interval_s);
  cluster.run_until(back);
  EXPECT_EQ(cluster.learner(1)->stats().reconnects, 1U);
  EXPECT_EQ(lines_with(cluster, "bulk connection " + std::to_string(number - 1) + " silent for 10.0 s") > 0, number > 0);
  cluster.run_until(back + 60.0);
  for (FragmentId p = 0; p < 6; ++p) EXPECT_GE(merges_with(cluster, "learner-1", p, back), 5U) << p;
  EXPECT_EQ(cluster.learner(0)->stats().reconnects, 0U);
  EXPECT_EQ(cluster.learner(1)->stats().reconnects, 1U);
  expect_sound(cluster);
}

INSTANTIATE_TEST_SUITE_P(Each, OneSilentConnection,
                         ::testing::Combine(::testing::Range(0, 4), ::testing::Values(Ways::kUp, Ways::kDown, Ways::kBoth)));

TEST(LivingConnection, IsKeptWhenOneChunkTakesManyTimeouts) {
  auto options = cluster_of({1.0}, 12, 1);
  options.layout = small_layout(1, 200, 200);
  options.light = true;
  options.bytes_per_s = 2000.0;  // 80 s for the model, which is one chunk
  Cluster cluster(options);
  cluster.run_until(800.0);
  EXPECT_GE(cluster.merges().size(), 2U);
  EXPECT_EQ(cluster.learner(0)->stats().reconnects, 0U);
  expect_sound(cluster);
}

TEST(LivingConnection, IsKeptWhenItHasNothingToCarry) {
  auto options = cluster_of({100.0});
  options.settings.lanes = 4;
  Cluster cluster(options);
  cluster.run_until(300.0);
  EXPECT_EQ(status(cluster)["learners"][0]["state"], "live");
  EXPECT_EQ(cluster.learner(0)->stats().reconnects, 0U);
}

}  // namespace
}  // namespace diloco::sim
