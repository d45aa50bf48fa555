// Several syncer shards when nothing goes wrong.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

class ShardCounts : public ::testing::TestWithParam<std::uint32_t> {};

TEST_P(ShardCounts, EveryFragmentIsMergedByItsOwnShard) {
  Cluster run(short_run(GetParam(), 3));
  run.run_until(90.0);
  const Plan plan = *run.learner(0)->plan();
  ASSERT_EQ(plan.size(), 6u);
  for (std::size_t i = 0; i < run.options().learners.size(); ++i) {
    EXPECT_EQ(run.learner(i)->stats().state, "training");
    EXPECT_TRUE(run.learner(i)->joined());
    for (FragmentId p = 0; p < plan.size(); ++p) {
      EXPECT_GE(merges_with(run, "learner-" + std::to_string(i), p, 20.0), 6u) << "learner " << i << " fragment " << p;
    }
  }
  for (std::uint32_t s = 0; s < run.options().shards; ++s) {
    std::size_t owned = 0;
    for (FragmentId p = 0; p < plan.size(); ++p) {
      EXPECT_EQ(run.syncer(s)->fragment(p) != nullptr, plan.fragments[p].shard == s) << s << " " << p;
      owned += plan.fragments[p].shard == s;
    }
    const auto shown = status(run, s);
    EXPECT_EQ(shown["fragments"].size(), owned);
    for (const auto& fragment : shown["fragments"]) EXPECT_EQ(fragment["shard"], s);
    for (const auto& learner : shown["learners"]) {
      EXPECT_EQ(learner["ledger"]["processed"], owned * learner["tokens"].get<std::uint64_t>());
      for (FragmentId p = 0; p < plan.size(); ++p) {  // what is adopted of others' fragments is none of its concern
        EXPECT_EQ(learner["versions"][p][0] != 0, plan.fragments[p].shard == s);
      }
    }
    EXPECT_EQ(shown["waiting"], "");
  }
  EXPECT_TRUE(ends(run).empty());
  expect_sound(run);
}

INSTANTIATE_TEST_SUITE_P(Count, ShardCounts, ::testing::Values(1u, 2u, 3u));

// In lockstep nothing depends on timing, so the weights may not depend on who keeps them.
TEST(ShardsInLockstep, MakeTheSameBitsAsOneShard) {
  std::vector<std::vector<float>> expected;
  for (const std::uint32_t shards : {1u, 2u, 3u}) {
    ClusterOptions options = short_run(shards, 3);
    Settings& settings = options.settings;
    settings.mode = Mode::kLockstep;
    settings.adopt = Adopt::kOverwrite;
    settings.overlap_steps = 1;
    settings.min_quorum = 3;
    Cluster run(options);
    run.run_until(100.0);
    const Plan plan = *run.learner(0)->plan();
    std::vector<std::vector<float>> weights;
    for (FragmentId p = 0; p < plan.size(); ++p) {
      const auto state = run.syncer(plan.fragments[p].shard)->fragment(p);
      EXPECT_GE(state->version.n, 10u);
      weights.emplace_back(state->theta->f32(), state->theta->f32() + plan.fragments[p].numel);
    }
    if (expected.empty()) expected = weights;
    EXPECT_EQ(weights, expected) << shards;
    EXPECT_TRUE(ends(run).empty());
    expect_sound(run);
  }
}

// Each shard has the layout of the learner that was first there; their orders need not agree.
TEST(ShardsOfARun, MayHaveMetTheTensorsInAnotherOrder) {
  ClusterOptions options = short_run(2, 2);
  options.learners[1].start_s = 10.5;
  Cluster run(options);
  run.kill_syncer(1);
  run.run_until(10.0);
  EXPECT_EQ(run.learner(0)->stats().state, "joining");
  run.kill_learner(0);
  run.start_syncer(1);
  run.run_until(11.0);
  run.start_learner(0);
  run.run_until(60.0);
  EXPECT_NE(run.syncer(0)->layout(), run.syncer(1)->layout());
  for (std::size_t i = 0; i < run.options().learners.size(); ++i) {
    EXPECT_EQ(run.learner(i)->stats().state, "training");
    for (FragmentId p = 0; p < 6; ++p) EXPECT_GT(merges_with(run, "learner-" + std::to_string(i), p, 20.0), 3u);
  }
  EXPECT_TRUE(ends(run).empty());
}

// Epochs are a shard's own: what is said of other shards' fragments would be taken for this one's.
TEST(ShardsOfARun, HearOnlyOfTheirOwnFragments) {
  ClusterOptions options = short_run(2, 2);
  Plan plan;
  std::size_t seen = 0;
  options.hooks.tamper = [&](bool, std::uint32_t s, Header& header, std::string& body) {
    if (plan.size() == 0) return;
    const auto bytes = std::as_bytes(std::span(body));
    std::string why;
    std::vector<Version> versions;
    std::vector<std::uint64_t> merged_to;
    if (header.type == MessageType::kHello) {
      const auto hello = decode_hello(bytes, &why);
      versions = hello->adopted, merged_to = hello->merged_to;
    } else if (header.type == MessageType::kWelcome) {
      const auto welcome = decode_welcome(bytes, &why);
      versions = welcome->versions, merged_to = welcome->merged_to;
    } else {
      return;
    }
    ++seen;
    for (FragmentId p = 0; p < plan.size(); ++p) {
      EXPECT_EQ(versions.at(p).none(), plan.fragments[p].shard != s) << message_name(header.type) << " " << p;
      EXPECT_EQ(merged_to.at(p) == 0, plan.fragments[p].shard != s) << message_name(header.type) << " " << p;
    }
  };
  Cluster run(options);
  run.run_until(30.0);
  plan = *run.learner(0)->plan();
  for (std::uint32_t s = 0; s < 2; ++s) run.cut_connections(0, s);
  run.run_until(40.0);
  EXPECT_EQ(seen, 4u);
  EXPECT_EQ(run.learner(0)->stats().reconnects, 2u);
}

TEST(ShardsOfARun, AreAllToldGoodbye) {
  Cluster run(short_run(2, 2));
  run.run_until(30.0);
  finish_learner(run, 0, 5.0);
  run.run_until(40.0);
  EXPECT_EQ(run.learner(0)->stats().state, "closed");
  for (std::uint32_t s = 0; s < run.options().shards; ++s) {
    EXPECT_EQ(status(run, s)["learners"][0]["state"] == "gone", status(run, s)["learners"][0]["id"] == "learner-0");
    EXPECT_EQ(lines_with(run, "shard " + std::to_string(s) + ": learner 'learner-0' left: said goodbye"), 1u);
  }
}

}  // namespace
}  // namespace diloco::sim
