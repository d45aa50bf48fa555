#include "diloco/syncer/sites.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "diloco/core/admission.h"
#include "diloco/watch/joined_status.h"

namespace diloco {
namespace {

// Sites in front of a core, as the shell joins them.
struct ShardWithSites {
  explicit ShardWithSites(const std::string& timeline = "second") : sites("run", timeline) {}

  CtlReply give(std::string_view key, const Ctl& order) {
    const std::string body = encode(order);
    FrameEvent frame{1, {.type = MessageType::kCtl}, std::as_bytes(std::span(body)), key, key == kOperator};
    EXPECT_EQ(sites.screen(frame, 1.0), "");
    CtlReply reply;
    for (const SyncerAction& action : core.handle(frame, 1.0)) {
      std::string why;
      lines += std::holds_alternative<Log>(action) || std::holds_alternative<Record>(action);
      if (const auto* sent = std::get_if<SendTo>(&action)) reply = decode_ctl_reply(sent->frame.payload(), &why).value_or(reply);
    }
    return reply;
  }
  bool order(Order kind, const std::string& id = "id") { return give(kOperator, {id, kind, {}, {}, 0.0}).done; }
  bool confirm(std::string_view key, const std::string& text) {
    return give(key, {"id", Order::kConfirm, {{"weights", text}}, {}, 0.0}).done;
  }
  nlohmann::json status() const { return nlohmann::json::parse(sites.added_to(core.status_json(5.0), core.ending(), 5.0)); }
  // Whether it is stopping, final and paused.
  std::vector<bool> flags() const { return {status()["sites"]["stopping"], status()["sites"]["final"], status()["paused"]}; }

  SyncerCore core{{}};
  Sites sites;
  int lines = 0;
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
  for (const Order kind : {Order::kStop, Order::kFinalise, Order::kConfirm})
    EXPECT_FALSE(shard.give("b.*", {"id", kind, {}, {}, 0.0}).done);
  EXPECT_EQ(shard.flags(), (std::vector{false, false, false}));
  EXPECT_TRUE(shard.give("b.*", {"id", Order::kDrain, {}, "b.0", 0.0}).text.starts_with("no learner named"));
  EXPECT_TRUE(shard.give("b.*", {"id", Order::kDrain, {}, "c.0", 0.0}).text.starts_with("this syncer takes orders"));
  EXPECT_TRUE(shard.confirm("b.*", std::string(4096, 'x')) && shard.confirm("b.*", "new"));
  EXPECT_FALSE(shard.confirm("b.*", std::string(4097, 'x')));
  EXPECT_FALSE(shard.confirm("", "of nobody"));
  EXPECT_EQ(shard.status()["sites"]["confirmed"].dump(), R"({"b.*":"new"})");
}

TEST(Sites, OnlyALearnerOfThisTimelineReachesTheCore) {
  Sites sites("run", "second");
  for (const std::string timeline : {"first", "second"}) {
    Hello hello;
    hello.learner_id = "b.0";
    hello.run_id = timeline;
    hello.layout.tensors = {{"w", {4}, Dtype::kF32, {}}};
    const std::string body = encode(hello);
    FrameEvent frame{1, {.type = MessageType::kHello}, std::as_bytes(std::span(body)), "b.*"};
    std::string why = sites.screen(frame, 0.0);
    EXPECT_EQ(why.empty(), timeline == "second");
    EXPECT_EQ(decode_hello(frame.payload, &why).value_or(Hello{}).run_id, timeline == "second" ? "run" : "first");
  }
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
