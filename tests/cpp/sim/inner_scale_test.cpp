// The way of the inner step's scale and of the rule's state between a syncer and its learners.
#include <stdexcept>

#include "diloco/core/syncer/machine.h"
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

std::span<const std::byte> bytes_in(const std::string& body) { return std::as_bytes(std::span(body)); }

// Shard 0 sends the first scale, and shard 1 the second, in every heartbeat. Each also sends its number as the rule's state.
struct ScaledShards : ::testing::Test {
  ScaledShards() {
    ClusterOptions options = short_run(2, 1);
    options.hooks.tamper = [this](bool to_syncer, std::uint32_t shard, Header& header, std::string& body) {
      if (header.type == MessageType::kHello) given_back[shard] = decode_hello(bytes_in(body), nullptr).value().rule_state;
      if (to_syncer || header.type != MessageType::kHeartbeat || !sends) return;
      Heartbeat heartbeat;
      heartbeat.inner_scale = scales.at(shard);
      heartbeat.rule_state = std::to_string(shard);
      body = encode(heartbeat);
    };
    cluster = std::make_unique<Cluster>(options);
    cluster->run_until(5.0);
  }

  std::vector<InnerScale> scales = {{2.0, 3.0, 0.125}, {5.0, 5.0, 0.5}};
  bool sends = true;
  std::map<std::uint32_t, std::string> given_back;
  std::unique_ptr<Cluster> cluster;
};

TEST_F(ScaledShards, ALearnerKeepsTheScaleOfTheFirstShardWhileThatIsAway) {
  EXPECT_EQ(cluster->learner(0)->inner_scale(), scales[0]);
  cluster->kill_syncer(0);
  cluster->run_until(20.0);
  EXPECT_EQ(cluster->learner(0)->inner_scale(), scales[0]);
  sends = false;
  cluster->start_syncer(0);
  cluster->run_until(30.0);
  EXPECT_EQ(cluster->learner(0)->inner_scale(), InnerScale{});
}

TEST_F(ScaledShards, EachShardGetsItsRulesStateBack) {
  EXPECT_EQ(given_back, (decltype(given_back){{0, ""}, {1, ""}}));
  for (const std::uint32_t shard : {0U, 1U}) {
    cluster->kill_syncer(shard);
    cluster->start_syncer(shard);
  }
  cluster->run_until(20.0);
  EXPECT_EQ(given_back, (decltype(given_back){{0, "0"}, {1, "1"}}));
}

// A syncer with one learner. The test takes the rule's place, and the run is paused so that the real one is not asked.
struct RuleByHand : ::testing::Test {
  static SyncerCoreOptions options() {
    SyncerCoreOptions options;
    options.random = [next = std::uint64_t{0}]() mutable { return ++next; };
    return options;
  }
  RuleByHand() { tables.context.set_paused(true); }

  std::vector<std::string> bodies(MessageType type, const SyncerEvent& event, TimePoint now) {
    std::vector<std::string> found;
    for (const SyncerAction& action : machine.handle(event, now)) {
      const auto* send = std::get_if<SendTo>(&action);
      if (send != nullptr && send->frame.header.type == type) found.push_back(send->frame.body);
    }
    return found;
  }
  Welcome join() {
    Hello hello;
    hello.learner_id = "a";
    hello.layout = small_layout();
    const std::string body = encode(hello);
    const FrameEvent frame{1, {.type = MessageType::kHello, .incarnation = 7}, bytes_in(body)};
    return decode_welcome(bytes_in(bodies(MessageType::kWelcome, frame, 0.0).at(0)), nullptr).value();
  }
  std::vector<Heartbeat> heartbeats_at(TimePoint now) {
    std::vector<Heartbeat> found;
    for (const auto& body : bodies(MessageType::kHeartbeat, Tick{}, now))
      found.push_back(decode_heartbeat(bytes_in(body), nullptr).value());
    return found;
  }

  syncer_core::Tables tables{options()};
  syncer_core::Machine machine{tables};
};

TEST_F(RuleByHand, TheScaleComesWithTheWelcomeAndAtOnceWhenItChanges) {
  const InnerScale first{2.0, 3.0, 0.125}, second{1.5, 2.0, 0.25};
  tables.context.set_inner_scale(first);
  EXPECT_EQ(join().inner_scale, first);
  EXPECT_TRUE(heartbeats_at(0.1).empty());
  tables.context.set_inner_scale(second);
  EXPECT_EQ(heartbeats_at(0.2).at(0).inner_scale, second);
  EXPECT_TRUE(heartbeats_at(0.3).empty());
}

TEST_F(RuleByHand, TheRulesStateLeavesOnceWithAnOrdinaryHeartbeat) {
  join();
  EXPECT_EQ(heartbeats_at(1.0).at(0).rule_state, std::nullopt);
  tables.context.set_rule_state("new");
  EXPECT_TRUE(heartbeats_at(1.5).empty());
  EXPECT_EQ(heartbeats_at(2.0).at(0).rule_state, "new");
  tables.context.set_rule_state("new");
  EXPECT_EQ(heartbeats_at(3.0).at(0).rule_state, std::nullopt);
}

TEST_F(RuleByHand, WhatALearnerWouldRefuseCannotBeSet) {
  EXPECT_THROW(tables.context.set_inner_scale({.variance_power = 2.0}), std::logic_error);
  EXPECT_THROW(tables.context.set_rule_state(std::string(kMaxRuleStateBytes + 1, 'x')), std::logic_error);
  EXPECT_THROW(tables.context.set_rule_state("\x01"), std::logic_error);
}

}  // namespace
}  // namespace diloco::sim
