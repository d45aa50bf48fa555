#include "core/keyed_shard.h"
#include "diloco/watch/joined_status.h"

namespace diloco {
namespace {

struct ShardWithSites : KeyedShard {
  using KeyedShard::KeyedShard;

  bool order(Order kind, const std::string& id = "id") { return give({"@operator"}, {id, kind, {}, {}, 0.0}).done; }
  bool confirm(const std::string& key, const std::string& text) { return give({key}, {"id", Order::kConfirm, {}, {}, 0.0, text}).done; }
  // Whether it is stopping, final and paused.
  std::vector<bool> flags() const { return {status()["sites"]["stopping"], status()["sites"]["final"], status()["paused"]}; }
};

nlohmann::json sites_of(const std::vector<const ShardWithSites*>& shards) {
  nlohmann::json answers;
  for (const ShardWithSites* shard : shards) {
    nlohmann::json status = shard->status();
    status["bytes"] = status["memory"]["rss_bytes"] = 0;
    answers.push_back({{"index", answers.size()}, {"address", ""}, {"error", ""}, {"status", status}});
  }
  return watch::joined_status(answers)["sites"];
}

TEST(Sites, OnlyFinalisePausesAndResumeClearsBoth) {
  ShardWithSites shard;
  shard.order(Order::kStop);
  EXPECT_EQ(shard.flags(), (std::vector{true, false, false}));
  shard.order(Order::kFinalise);
  EXPECT_EQ(shard.flags(), (std::vector{true, true, true}));
  shard.order(Order::kResume);
  EXPECT_EQ(shard.flags(), (std::vector{false, false, false}));
  shard.order(Order::kPause, "final");
  EXPECT_EQ(shard.flags(), (std::vector{false, false, true}));
  shard.order(Order::kFinalise, "final");
  shard.order(Order::kResume);  // a late repetition of the one above
  EXPECT_EQ(shard.flags(), (std::vector{false, true, true}));
}

TEST(Sites, RepeatedOrdersLeaveNoLine) {
  ShardWithSites shard;
  shard.order(Order::kStop);
  shard.order(Order::kFinalise);
  shard.lines = 0;
  EXPECT_TRUE(shard.order(Order::kStop, "a") && shard.order(Order::kFinalise, "b") && shard.confirm("b.*", "w"));
  EXPECT_EQ(shard.lines, 0);
}

TEST(Sites, ASiteSpeaksOnlyForItself) {
  ShardWithSites shard;
  EXPECT_FALSE(shard.confirm("b.*", ""));
  EXPECT_TRUE(shard.confirm("b.*", std::string(4096, 'x')) && shard.confirm("b.*", "new"));
  EXPECT_FALSE(shard.confirm("b.*", std::string(4097, 'x')));
  EXPECT_FALSE(shard.confirm("", "of nobody"));
  EXPECT_EQ(shard.status()["sites"]["confirmed"].dump(), R"({"b.*":"new"})");
}

TEST(Sites, ASiteCannotTakeTheIdOfAnOperatorsOrder) {
  ShardWithSites shard;
  shard.join({"b.*"}, 1, shard.hello_of("b.0"));
  EXPECT_TRUE(shard.give({"b.*"}, {"same", Order::kDrain, {}, "b.0", 1.0}).done);
  EXPECT_TRUE(shard.order(Order::kPause, "same"));
}

TEST(Sites, ALearnerNamesTheTimelineInItsOwnFieldOrAsItsRunId) {
  const auto answer = [](const std::string& timeline, const std::string& run_id) {
    KeyedShard shard("second", {{"run_id", "run"}});
    Hello hello = shard.hello_of("b.0");
    hello.timeline = timeline;
    hello.run_id = run_id;
    return shard.join({"b.*"}, 1, hello);
  };
  EXPECT_EQ(answer("second", "run"), "");
  EXPECT_EQ(answer("", "second"), "");
  EXPECT_EQ(answer("", "run"), kOtherTimeline);
  EXPECT_EQ(answer("first", "second"), kOtherTimeline);
}

TEST(Sites, TheStatusTellsWhenEachKeyLastAsked) {
  KeyedShard shard;
  shard.say({"b.*"}, {.type = MessageType::kStatus});
  shard.now += 4.0;
  EXPECT_EQ(shard.status()["sites"].dump(), R"({"asked_s":{"b.*":4.0},"confirmed":{},"final":false,"stopping":false,"timeline":"second"})");
}

TEST(Sites, OneShardStopsTheRunAndAllMakeItFinal) {
  for (const std::string timeline : {"second", ""}) {
    ShardWithSites a(timeline), b(timeline);
    EXPECT_EQ(sites_of({&a, &b}).is_null(), timeline.empty());
    b.order(Order::kStop);
    b.order(Order::kFinalise);
    EXPECT_EQ(sites_of({&a, &b})["stopping"], true);
    EXPECT_EQ(sites_of({&b, &a})["final"], false);
    a.order(Order::kFinalise);
    a.confirm("b.*", "v");
    b.confirm("c.*", "w");
    EXPECT_EQ(sites_of({&a, &b})["final"], true);
    EXPECT_EQ(sites_of({&a, &b})["confirmed"].dump(), R"({"b.*":"v","c.*":"w"})");
  }
}

}  // namespace
}  // namespace diloco
