// Compressed downlink over lines that lose, repeat and reorder, with learners and a syncer that come and go: at every adoption
// the invariants compare the learner's anchor with the syncer's shadow, and every change with the two it lies between.
#include <gtest/gtest.h>

#include "diloco/sim/random.h"
#include "sim/clusters.h"
#include "sized.h"

namespace diloco::sim {
namespace {

class LossyChanges : public ::testing::TestWithParam<WireDtype> {};

TEST_P(LossyChanges, TheAnchorIsTheShadowWhateverIsLost) {
  std::uint64_t images = 0, changes = 0;
  for (std::uint64_t seed = 1; seed <= 8; ++seed) {
    auto options = cluster_of({1.0, 1.3, 2.9}, 6);
    options.settings.downlink_dtype = GetParam();
    options.settings.anchor = seed % 4 == 0 ? Anchor::kSyncer : Anchor::kLearner;
    options.settings.adopt = seed % 3 == 0 ? Adopt::kOverwrite : Adopt::kRebase;
    options.settings.chunk_bytes = 64;
    options.settings.credit_window_bytes = seed % 2 ? 64 : 4096;
    options.seed = seed;
    options.check_values = true;
    Cluster cluster(options);
    Stream random(seed);
    for (TimePoint t = 20.0; t < 400.0; t += random.uniform(2.0, 15.0)) {
      const std::size_t who = random.below(3);
      switch (random.below(6)) {
        case 0: cluster.at(t, [&cluster, who] { cluster.set_line(who, {.loss = 0.1}); }); break;
        case 1: cluster.at(t, [&cluster, who] { cluster.set_line(who, {.duplicate = 0.1, .reorder = 0.1}); }); break;
        case 2: cluster.at(t, [&cluster, who] { cluster.cut_connections(who); }); break;
        case 3: cluster.at(t, [&cluster, who] { cluster.start_learner(who); }); break;  // killed first
        default: cluster.at(t, [&cluster, who] { cluster.set_line(who, {}); });
      }
    }
    cluster.at(200.0, [&] {
      const auto downlink = status(cluster)["downlink"];
      images += downlink["images"].get<std::uint64_t>();
      changes += downlink["changes"].get<std::uint64_t>();
      cluster.kill_syncer();
    });
    cluster.at(205.0, [&] { cluster.start_syncer(); });
    cluster.run_until(400.0);
    for (std::size_t i = 0; i < 3; ++i) cluster.set_line(i, {});
    cluster.run_until(600.0);
    expect_sound(cluster);
    const auto downlink = status(cluster)["downlink"];
    images += downlink["images"].get<std::uint64_t>();
    changes += downlink["changes"].get<std::uint64_t>();
  }
  EXPECT_GT(changes, 1000u);
  EXPECT_GT(images, 1000u);
}

INSTANTIATE_TEST_SUITE_P(Codecs, LossyChanges,
                         ::testing::Values(WireDtype::kInt8, WireDtype::kInt4));

// A link that a version of all f32 does not pass in the time between two: the next one waits until the last is adopted, and so
// the learner gets back to changes.
TEST(SlowChanges, ANarrowDownlinkGetsBackToChanges) {
  auto options = cluster_of({1.0, 1.0}, 12);
  options.settings.downlink_dtype = WireDtype::kInt8;
  options.layout = small_layout(3, 64, 64);
  Link narrow;
  narrow.down_bytes_per_s = 8000.0;  // 49 KB of f32 in 6.2 s; of int8 in 1.6 s
  options.learners[1].link = narrow;
  Cluster cluster(options);
  cluster.run_until(300.0);
  const auto before = status(cluster)["downlink"];
  cluster.cut_connections(1);
  cluster.run_until(600.0);
  expect_sound(cluster);
  const auto after = status(cluster)["downlink"];
  EXPECT_GT(after["changes"].get<std::uint64_t>() - before["changes"].get<std::uint64_t>(),
            10 * (after["images"].get<std::uint64_t>() - before["images"].get<std::uint64_t>()));
}

}  // namespace
}  // namespace diloco::sim
