// Coloured cuts in the virtual cluster: one shard is asked, and the colour finds the learners and the other shards by itself.
#include <cmath>
#include <cstring>

#include "diloco/codec/codec.h"
#include "sim/clusters.h"
#include "sized.h"

namespace diloco::sim {
namespace {

OutFrame marker(Cluster& cluster, std::uint32_t shard, std::uint32_t colour) {
  return ask_syncer(cluster, request_frame({.name = "snapshot/index/" + std::to_string(colour)}), shard).at(0);
}

OutFrame parcel_of(Cluster& cluster, const std::string& kind, FragmentId p) {
  const OutFrame frame = request_frame({.name = "snapshot/" + kind + "/" + std::to_string(p)});
  return ask_syncer(cluster, frame, cluster.syncer()->plan().fragments[p].shard).at(0);
}

std::uint64_t merged_at_cut(const Begin& begin, Incarnation incarnation) {
  const auto row = std::find_if(begin.merged.begin(), begin.merged.end(), [&](const auto& r) { return r.first == incarnation; });
  return row == begin.merged.end() ? 0 : row->second;
}

// Three shards and slow, unsteady links, on which control overtakes bulk.
ClusterOptions unsteady(const std::vector<Seconds>& step_times, std::uint64_t seed) {
  auto options = cluster_of(step_times, 6);
  options.seed = seed;
  options.shards = 3;
  options.persist_s = 0.3;
  options.settings.max_carry_steps = 1000;
  for (auto& learner : options.learners) {
    learner.jitter = 0.3;
    learner.link = Link{0.05, 0.4, 4000.0, 4000.0};
    learner.late_copies = seed % 2 == 0;
  }
  return options;
}

// The other shards are asked when their weights have long moved on.
void snapshot_at(Cluster& cluster, TimePoint when, std::uint32_t first, const std::function<void()>& trouble = [] {}) {
  cluster.run_until(when);
  ASSERT_EQ(marker(cluster, first, 0).header.colour, 1u);
  trouble();
  const auto merges = cluster.merges().size();
  cluster.run_until(when + 40.0);
  EXPECT_GT(cluster.merges().size(), merges + 5);
  for (const std::uint32_t other : {(first + 1) % 3, (first + 2) % 3}) {
    ASSERT_EQ(ObjectOutcome{marker(cluster, other, 1).header.flags}, ObjectOutcome::kDone);
  }
}

TEST(Snapshot, OneThatNobodyCollectsIsDiscardedAfterAMinute) {
  Cluster cluster(cluster_of({1.0, 1.0}, 6));
  cluster.run_until(30.0);
  ASSERT_EQ(marker(cluster, 0, 0).header.colour, 1u);
  cluster.run_until(85.0);
  EXPECT_EQ(lines_with(cluster, "[snapshot-discarded]"), 0u);
  cluster.run_until(100.0);
  EXPECT_TRUE(lines_with(cluster, "[snapshot-discarded]") == 1);
}

TEST(Snapshot, NothingIsReceivedBeforeTheCutThatWasSentAfterIt) {
  std::size_t going_up = 0, going_down = 0;
  for (std::uint32_t seed = 1, seeds = testing::sized("seeds", 12, 600); seed <= seeds; ++seed) {
    SCOPED_TRACE(seed);
    auto options = unsteady({1.0, 1.2, 3.0, 1.0}, seed);
    if (seed % 4 == 1) options.settings.mode = Mode::kLockstep;
    Cluster cluster(options);
    snapshot_at(cluster, 30.0 + std::fmod(0.37 * seed, 6.0), seed % 3, [&] {
      cluster.kill_learner(3);
      cluster.cut_connections(1, seed % 3);  // it hears the colour from another shard
    });
    ASSERT_EQ(learner_cuts(cluster).size(), 3u);
    for (FragmentId p = 0; p < cluster.syncer()->plan().size(); ++p) {
      const Begin shard = *decode_begin(parcel_of(cluster, "begin", p).payload(), nullptr);
      for (const LearnerCut& one : learner_cuts(cluster)) {
        const Cut::Work& work = one.cut.fragments.at(p);
        const std::uint64_t merged = merged_at_cut(shard, one.incarnation);
        EXPECT_LE(work.adopted, shard.base);
        EXPECT_LE(merged, one.cut.tokens);
        const bool copy = std::any_of(work.sent.begin(), work.sent.end(), [&](const auto& sent) { return sent.to == merged; });
        EXPECT_TRUE(merged <= work.from || copy);
        going_down += copy;
        going_up += !copy && !work.sent.empty();
      }
    }
    expect_sound(cluster);
  }
  EXPECT_GT(going_up, 5u);
  EXPECT_GT(going_down, 5u);
}

// Alone and with outer SGD of lr 1, weights and unmerged work add up to the learner's own parameters.
TEST(Snapshot, HasAllWorkExactlyOnce) {
  for (std::uint32_t seed = 1, seeds = testing::sized("seeds", 12, 600); seed <= seeds; ++seed) {
    auto options = unsteady({1.0}, seed);
    options.settings.set("outer_optimizer", "sgd");
    options.settings.set("wire_dtype", "int4");
    Cluster cluster(options);
    snapshot_at(cluster, 30.0 + std::fmod(0.37 * seed, 6.0), seed % 3);
    const LearnerCut& one = learner_cuts(cluster).at(0);
    for (FragmentId p = 0; p < one.cut.fragments.size(); ++p) {
      const PayloadLayout& layout = cluster.learner(0)->payload(p, PayloadKind::kContribution);
      const auto merged = merged_at_cut(*decode_begin(parcel_of(cluster, "begin", p).payload(), nullptr), one.incarnation);
      std::vector<float> theta(layout.numel), d(layout.numel);
      std::memcpy(theta.data(), parcel_of(cluster, "theta", p).payload().data(), layout.numel * sizeof(float));
      for (const Cut::Sent& sent : one.cut.fragments[p].sent) {
        if (sent.to == merged) decode_payload(layout, sent.payload->data(), d.data());
      }
      for (const Segment& segment : layout.segments) {
        for (std::size_t i = 0, at = segment.element_offset; i < segment.numel; ++i, ++at) {
          const float local = one.local[segment.tensor][i], u = one.anchor[segment.tensor][i] - local;
          ASSERT_NEAR(theta[at] - (u - d[at]), local, 1e-5) << "seed " << seed << ", fragment " << p;
        }
      }
    }
  }
}

TEST(Snapshot, ThatNobodyCollectsIsGivenUpAndNoColourIsUsedTwice) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(20.0);
  EXPECT_EQ(marker(cluster, 0, 0).header.colour, 1u);
  cluster.run_until(90.0);
  EXPECT_EQ(status(cluster)["snapshot"]["held"], 0);
  cluster.kill_syncer();
  cluster.start_syncer();
  cluster.run_until(110.0);
  EXPECT_EQ(marker(cluster, 0, 0).header.colour, 2u);
  cluster.run_until(115.0);
  EXPECT_EQ(learner_cuts(cluster).size(), 4u);
  expect_sound(cluster);
}

}  // namespace
}  // namespace diloco::sim
