#include "core/keyed_shard.h"
#include "diloco/watch/joined_status.h"

namespace diloco {
namespace {

struct ShardWithSites : KeyedShard {
  using KeyedShard::KeyedShard;

  bool order(Order kind, const std::string& id = "id") { return give({"@operator"}, {id, kind, {}, {}, 0.0}).done; }
  bool confirm(const std::string& key, std::uint32_t weights) {
    return tell({key}, {.confirmation = control::Confirmation{control::SiteStage::kSaved, weights}});
  }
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
  EXPECT_TRUE(shard.order(Order::kStop, "a") && shard.order(Order::kFinalise, "b") && shard.confirm("b.*", 1));
  EXPECT_EQ(shard.lines, 0);
}

TEST(Sites, ASiteSpeaksOnlyForItself) {
  ShardWithSites shard;
  EXPECT_TRUE(shard.confirm("b.*", 1) && shard.confirm("b.*", 0xbeef));
  EXPECT_FALSE(shard.confirm("", 2));
  EXPECT_EQ(shard.status()["sites"]["confirmed"].dump(), R"({"b.*":"0000beef"})");
}

TEST(Sites, TheStateHasTheLastMessageOfEachKindFromEachSite) {
  using namespace control;
  ShardWithSites shard;
  const Assignment assignment{"b", 1, "c423db3d"};
  const ShardPlacement placement{{{assignment, DesiredState::kCopy}}, {"b"}, ShardConfig{{{"sync_every", "8"}}, "key b.*\n", ""}};
  const HostReport report{2, 1, {{assignment, ActualState::kServing, "[::1]:29420"}}};
  EXPECT_TRUE(shard.tell({"@operator"}, {.placement = placement}));
  EXPECT_TRUE(shard.tell({"b.*"}, {.host = HostReport{}}) && shard.tell({"b.*"}, {.host = report}) && shard.confirm("b.*", 7));
  const ShardState state = shard.state({"b.*"});
  EXPECT_EQ(state.placement, placement);
  EXPECT_EQ(state.sites, (std::vector<SiteState>{{"b.*", 0.0, {SiteStage::kSaved, 7}, report}}));
}

TEST(Sites, AReportThatCouldNameAnotherFolderOrAnOptionIsRefused) {
  using namespace control;
  ShardWithSites shard;
  const auto takes = [&](const AssignmentReport& one) { return shard.tell({"b.*"}, {.host = HostReport{1, 1, {one}}}); };
  EXPECT_TRUE(takes({{"b", 1, "00000000"}, ActualState::kServing, "a.example:1"}));
  EXPECT_FALSE(takes({{"../../etc", 1, "00000000"}, ActualState::kWaiting, ""}));
  EXPECT_FALSE(takes({{"b", 0, "00000000"}, ActualState::kWaiting, ""}));
  EXPECT_FALSE(takes({{"b", 1, "00000000"}, static_cast<ActualState>(4), ""}));
  EXPECT_FALSE(takes({{"b", 1, "00000000"}, ActualState::kServing, "a:1 --insecure"}));
  EXPECT_FALSE(takes({{"b", 1, "00000000"}, ActualState::kServing, std::string(50'000, 'a') + ":1"}));
}

TEST(Sites, AKeyWhoseIdsAreNoTextDoesNotSpoilTheState) {
  KeyedShard shard;
  EXPECT_EQ(shard.state({"b\xff.*"}).sites.at(0).ids, "b?.*");
}

TEST(Sites, ASiteCannotTakeTheIdOfAnOperatorsOrder) {
  ShardWithSites shard;
  shard.join({"b.*"}, 1, shard.hello_of("b.0"));
  EXPECT_TRUE(shard.give({"b.*"}, {"same", Order::kDrain, {}, "b.0", 1.0}).done);
  EXPECT_TRUE(shard.order(Order::kPause, "same"));
}

TEST(Sites, ALearnerNamesTheTimelineAsItsRunId) {
  const auto answer = [](const std::string& run_id) {
    KeyedShard shard("second", {{"run_id", "run"}});
    Hello hello = shard.hello_of("b.0");
    hello.run_id = run_id;
    return shard.join({"b.*"}, 1, hello);
  };
  EXPECT_EQ(answer("second"), "");
  for (const char* other : {"", "run", "first"}) EXPECT_EQ(answer(other), kOtherTimeline) << other;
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
    a.confirm("b.*", 1);
    b.confirm("c.*", 2);
    EXPECT_EQ(sites_of({&a, &b})["final"], true);
    EXPECT_EQ(sites_of({&a, &b})["confirmed"].dump(), R"({"b.*":"00000001","c.*":"00000002"})");
  }
}

}  // namespace
}  // namespace diloco
