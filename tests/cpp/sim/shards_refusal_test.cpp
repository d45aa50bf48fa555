// Shards that do not belong together, and frames that come to the wrong one: refused in words.
#include "sim/clusters.h"
#include "diloco/base/errors.h"

namespace diloco::sim {
namespace {

struct ShardRefusal : ::testing::Test {
  Settings settings = short_run(2, 1).settings;  // of shards that start from now on
  Hooks hooks;
  std::optional<Cluster> cluster;
  Cluster& start() {
    ClusterOptions options = short_run(2, 1);
    options.hooks.change_shard = [this](std::uint32_t s, SyncerCoreOptions& shard) {
      shard.settings = settings;
      if (hooks.change_shard) hooks.change_shard(s, shard);
    };
    options.hooks.tamper = [this](bool to_syncer, std::uint32_t s, Header& header, std::string& body) {
      if (hooks.tamper) hooks.tamper(to_syncer, s, header, body);
    };
    return cluster.emplace(options);
  }
  // The one end of the one learner.
  std::string end() {
    Cluster& run = start();
    run.run_until(10.0);
    EXPECT_EQ(ends(run).size(), 1u);
    EXPECT_EQ(run.learner(0)->stats().state, "rejected");
    return ends(run).empty() ? "" : ends(run)[0];
  }
  void expect_end(const std::string& text) {
    const std::string said = end();
    EXPECT_NE(said.find(text), std::string::npos) << said;
  }
};

TEST_F(ShardRefusal, OtherSettings) {
  hooks.change_shard = [](std::uint32_t s, SyncerCoreOptions& options) { options.settings.sync_every += s; };
  expect_end("syncer shards 0 and 1 have different settings: sync_every = 6 and 7");
}

TEST_F(ShardRefusal, OtherPlans) {
  hooks.change_shard = [](std::uint32_t s, SyncerCoreOptions& options) { options.settings.num_fragments -= s; };
  expect_end("syncer shards 0 and 1 have different plans (num_fragments, fragmenter or number of shards): 6 fragments and 5");
}

TEST_F(ShardRefusal, AnotherNumberOfShards) {
  hooks.change_shard = [](std::uint32_t, SyncerCoreOptions& options) { options.shards = 3; };
  expect_end("this is syncer shard 0 of 3, the learner takes it for shard 0 of 2");
}

TEST_F(ShardRefusal, FewerShards) {
  hooks.change_shard = [](std::uint32_t, SyncerCoreOptions& options) { options.shards = 1, options.shard = 0; };
  expect_end("this is syncer shard 0 of 1, the learner takes it for shard 0 of 2");
}

TEST_F(ShardRefusal, ShardsInTheWrongOrder) {
  hooks.change_shard = [](std::uint32_t s, SyncerCoreOptions& options) { options.shard = 1 - s; };
  expect_end("this is syncer shard 1 of 2, the learner takes it for shard 0");
}

TEST_F(ShardRefusal, MoreShardsThanFragments) {
  settings.num_fragments = 1;
  expect_end("shards: expected 1 to 1, the number of fragments");
}

TEST_F(ShardRefusal, AShardThatComesBackWithOtherSettingsThanThoseThatStayed) {
  Cluster& run = start();
  run.run_until(20.0);
  run.kill_syncer(1);
  settings.grace_gamma = 0.5;
  run.start_syncer(1);
  run.run_until(30.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_NE(ends(run)[0].find("syncer shards 0 and 1 have different settings: grace_gamma"), std::string::npos)
      << ends(run)[0];
}

TEST_F(ShardRefusal, NotWhenAllComeBackWithThem) {
  Cluster& run = start();
  run.run_until(20.0);
  run.kill_syncer(0);
  run.kill_syncer(1);
  run.run_until(25.0);
  settings.grace_gamma = 0.5;
  run.start_syncer(0);
  run.start_syncer(1);
  run.run_until(40.0);
  EXPECT_TRUE(ends(run).empty()) << ends(run)[0];
  EXPECT_EQ(run.learner(0)->stats().state, "training");
  EXPECT_EQ(run.learner(0)->settings().grace_gamma, 0.5);
}

TEST_F(ShardRefusal, NotForAnOrderThatHasReachedOneShardSoFar) {
  Cluster& run = start();
  run.run_until(20.0);
  ASSERT_TRUE(give_order(run, {"first", Order::kSet, {{"outer_lr", "0.5"}}, {}, 0.0}, 0).done);
  run.start_learner(0);
  run.run_until(30.0);
  EXPECT_EQ(ends(run), std::vector<std::string>{});
  EXPECT_EQ(run.learner(0)->stats().state, "training");
}

TEST_F(ShardRefusal, AShardThatComesBackWithAnotherPlan) {
  Cluster& run = start();
  run.run_until(20.0);
  run.kill_syncer(1);
  settings.num_fragments = 4;
  run.start_syncer(1);
  run.run_until(30.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_NE(ends(run)[0].find("the shard 1 of the syncer at sim came back with another plan (num_fragments or "
                               "fragmenter changed): 6 fragments and 4"), std::string::npos) << ends(run)[0];
}

struct MisdirectedUp : ShardRefusal, ::testing::WithParamInterface<MessageType> {};

TEST_P(MisdirectedUp, IsRefusedAndTheLearnerLeavesAllShards) {
  hooks.tamper = [&](bool to_syncer, std::uint32_t s, Header& header, std::string&) {
    if (to_syncer && s == 0 && header.type == GetParam()) header.shard = 1;
  };
  expect_end(std::string(message_name(GetParam())) + " for syncer shard 1; this is shard 0 of 2");
  EXPECT_EQ(status(*cluster, 0)["learners"][0]["state"], "gone");
  EXPECT_EQ(status(*cluster, 1)["learners"][0]["state"], "gone");
}

INSTANTIATE_TEST_SUITE_P(Frames, MisdirectedUp,
                         ::testing::Values(MessageType::kLane, MessageType::kStep, MessageType::kChunk),
                         [](const auto& info) { return std::string(message_name(info.param)); });

TEST_F(ShardRefusal, AContributionToAnotherShardsFragment) {
  Cluster& run = start();
  run.run_until(10.0);
  const Plan plan = *run.learner(0)->plan();
  hooks.tamper = [&](bool to_syncer, std::uint32_t s, Header& header, std::string& body) {
    if (!to_syncer || s != 0 || header.type != MessageType::kBegin) return;
    std::string why;
    auto begin = *decode_begin(std::as_bytes(std::span(body)), &why);
    while (plan.fragments[begin.fragment].shard == 0) begin.fragment = (begin.fragment + 1) % plan.size();
    body = encode(begin);
  };
  run.run_until(20.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_NE(ends(run)[0].find("of syncer shard 1; this is shard 0"), std::string::npos) << ends(run)[0];
}

// A syncer's frame that cannot be costs the connection; the learner comes back.
TEST_F(ShardRefusal, AFrameOfAnotherShardEndsTheSession) {
  int left = 1;
  hooks.tamper = [&](bool to_syncer, std::uint32_t s, Header& header, std::string&) {
    if (!to_syncer && s == 0 && header.type == MessageType::kPull && left-- > 0) header.shard = 1;
  };
  Cluster& run = start();
  run.run_until(40.0);
  EXPECT_EQ(lines_with(run, "the shard 0 of the syncer at sim sent a bad PULL: it is of shard 1, this is the "
                           "connection to shard 0"), 1u);
  EXPECT_TRUE(ends(run).empty());
  EXPECT_EQ(run.learner(0)->stats().state, "training");
  for (FragmentId p = 0; p < 6; ++p) EXPECT_GT(merges_with(run, "", p, 10.0), 2u);
}

TEST_F(ShardRefusal, APullOfAnotherShardsFragmentEndsTheSession) {
  Cluster& run = start();
  run.run_until(10.0);
  const Plan plan = *run.learner(0)->plan();
  int left = 1;
  hooks.tamper = [&](bool to_syncer, std::uint32_t s, Header& header, std::string& body) {
    if (to_syncer || s != 0 || header.type != MessageType::kPull || left-- <= 0) return;
    std::string why;
    Pull pull = *decode_pull(std::as_bytes(std::span(body)), &why);
    while (plan.fragments[pull.fragment].shard == 0) pull.fragment = (pull.fragment + 1) % plan.size();
    body = encode(pull);
  };
  run.run_until(40.0);
  EXPECT_EQ(lines_with(run, "is not one of this shard's"), 1u);
  EXPECT_EQ(run.learner(0)->stats().reconnects, 1u);
  EXPECT_EQ(run.learner(0)->stats().state, "training");
}

TEST(ShardOptions, NameAShardThatThereIs) {
  SyncerCoreOptions syncer;
  syncer.shard = syncer.shards = 2;
  EXPECT_THROW(SyncerCore{syncer}, ConfigError);
  LearnerCoreOptions learner;
  learner.layout.tensors.push_back({"a", {2}, Dtype::kF32, {}});
  learner.shards = 0;
  EXPECT_THROW(LearnerCore{learner}, ConfigError);
}

}  // namespace
}  // namespace diloco::sim
