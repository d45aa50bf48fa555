#include <gtest/gtest.h>

#include "diloco/core/syncer/ledger.h"

namespace diloco::syncer_core {
namespace {

class SyncerLedger : public testing::Test {
 public:
  SyncerLedger() {
    Hello first;
    first.layout.tensors = {{"a", {4}, Dtype::kF32, {}}, {"b", {4}, Dtype::kF32, {}}};
    fragments.begin_with(first);
  }

  static SyncerCoreOptions two_fragments() {
    SyncerCoreOptions options;
    options.settings.set("num_fragments", "2");
    return options;
  }
  Account& join(Incarnation incarnation, const std::string& learner, std::uint64_t tokens = 0) {
    Hello hello;
    hello.learner_id = learner;
    hello.tokens = tokens;
    return ledger.account_for(incarnation, hello);
  }
  // After another hour, so many learners have each had one more incarnation, whose ten tokens are merged.
  void restart(int learners, bool new_ids = false) {
    context.set_time(context.now() + 3600);
    for (int i = 0; i < learners; ++i) {
      ASSERT_TRUE(ledger.has_room_for(++incarnations));
      Account& account = join(incarnations, std::to_string(new_ids ? incarnations : i), 10);
      account.merged_to = {10, 10};
      account.merged_tokens = 20;
    }
    ledger.settle_superseded({});
    ledger.retire_oldest({});
  }
  std::uint64_t run_tokens() { return context.progress().tokens; }

  Incarnation incarnations = 0;
  Context context{two_fragments()};
  FragmentTable fragments{context};
  Ledger ledger{context, fragments};
};

TEST_F(SyncerLedger, TokensCountOnceHoweverOftenTheyAreReported) {
  Account& account = join(1, "a", 100);
  ledger.count_tokens(account, 150);
  ledger.count_tokens(account, 120);
  join(1, "a", 150);
  EXPECT_EQ(run_tokens(), 150u);
  join(2, "a", 30);
  EXPECT_EQ(run_tokens(), 180u);
}

TEST_F(SyncerLedger, AfterARestartTheHighestOfStoreWeightsAndLearnerCounts) {
  std::vector<std::uint64_t> tokens{100, 200, 300, 400};
  do {
    for (const bool learner_first : {false, true}) {
      ledger.clear();
      const TrainedTable newer{{1, {"a", tokens[0]}}}, older{{1, {"a", 50}}};
      ledger.take_up({&newer, &older});
      if (learner_first) join(1, "a", tokens[3]);
      ledger.settle(1, 0, tokens[1]);
      ledger.settle(1, 1, tokens[2]);
      EXPECT_EQ(join(1, "a", tokens[3]).merged_to, (std::vector{tokens[1], tokens[2]}));
      EXPECT_EQ(run_tokens(), 400u);
      EXPECT_EQ(ledger.trained().at(1).tokens, 400u);
    }
  } while (std::ranges::next_permutation(tokens).found);
}

TEST_F(SyncerLedger, ASupersededIncarnationKeepsItsAccountWhileItsWorkIsHeld) {
  join(1, "a", 100).merged_to = {60, 0};
  join(2, "a");
  ledger.settle_superseded({1});
  EXPECT_TRUE(ledger.is_superseded(1));
  EXPECT_TRUE(ledger.past().empty());
  ledger.settle_superseded({});
  EXPECT_FALSE(ledger.has_superseded());
  EXPECT_EQ(ledger.past().at(1).tokens, 100u);
  EXPECT_EQ(ledger.merged_table(0), (MergedTable{{1, 60}}));
  EXPECT_TRUE(ledger.merged_table(1).empty());
}

TEST_F(SyncerLedger, AFrozenIncarnationFindsItsAccountAgainEvenInALargerPlan) {
  Account& before = join(1, "a", 100);
  before.merged_to = {60, 80};
  before.bad_payloads = 2;
  join(2, "a", 10);
  ledger.settle_superseded({});
  fragments.append({{"c", {4}, Dtype::kF32, {}}});
  ledger.fit_to_plan();

  const Account& after = join(1, "a", 105);
  EXPECT_EQ(after.merged_to, (std::vector<std::uint64_t>{60, 80, 0}));
  EXPECT_EQ(after.bad_payloads, 2u);
  EXPECT_EQ(run_tokens(), 115u);
  EXPECT_TRUE(ledger.is_superseded(2));
  EXPECT_EQ(ledger.incarnations(), 2u);
}

TEST_F(SyncerLedger, MakingRoomForgetsOnlyIncarnationsThatDecideNothing) {
  join(1, "merged").merged_tokens = 10;
  join(2, "ejected").tombstoned = true;
  join(3, "refused").bad_payloads = 1;
  join(4, "connected");
  join(5, "gone");
  join(6, "gone");
  ledger.settle_superseded({});
  EXPECT_TRUE(ledger.make_room({4}));
  for (Incarnation one = 1; one <= 6; ++one) EXPECT_EQ(ledger.entry_of(one) != nullptr, one <= 4) << one;
  EXPECT_EQ(ledger.incarnations(), 4u);
}

TEST_F(SyncerLedger, MakingRoomKeepsTheIncarnationsInTheWeights) {
  for (Incarnation one = 1; one <= kMaxIncarnations; ++one) ledger.settle(one, 0, 1);
  EXPECT_FALSE(ledger.make_room({}));
  EXPECT_TRUE(ledger.has_room_for(kMaxIncarnations));
  EXPECT_FALSE(ledger.has_room_for(kMaxIncarnations + 1));
  EXPECT_EQ(ledger.incarnations_with({{1, 5}, {kMaxIncarnations + 1, 5}}), kMaxIncarnations + 1);
}

TEST_F(SyncerLedger, HourlyRestartsGoOnBeyondTheLimitOnIncarnations) {
  const Incarnation cut_off = join(++incarnations, "cut off", 10).incarnation;
  for (int hour = 0; hour < 1100; ++hour) ASSERT_NO_FATAL_FAILURE(restart(64));
  const TrainedTable trained = ledger.trained();
  EXPECT_EQ(ledger.merged_table(0).size(), 64U + 1024 + 1);
  EXPECT_EQ(trained.size(), 1U + 64 + 1024 + 64);
  EXPECT_EQ(join_trained({&trained}).tokens, 10 * incarnations);
  EXPECT_EQ(ledger.retired().by_learner().at("7").sums.merged, 20U * (1100 - 17));
  EXPECT_TRUE(ledger.entry_of(cut_off) && ledger.entry_of(incarnations - 1087));
  EXPECT_TRUE(ledger.retired().bars(incarnations - 1088));
}

TEST_F(SyncerLedger, LearnersThatNeverRepeatAnIdAreRetiredToo) {
  for (int hour = 0; hour < 10; ++hour) restart(1000, true);
  const TrainedTable trained = ledger.trained();
  EXPECT_EQ(ledger.merged_table(0).size(), 1000U + 4096 + 1);
  EXPECT_EQ(ledger.retired().by_learner().size(), 4097U);
  EXPECT_EQ(join_trained({&trained}).tokens, 10 * incarnations);
}

TEST_F(SyncerLedger, FragmentsFromBeforeAndAfterARetirementCountEachTokenOnce) {
  std::vector<TrainedTable> trained;
  std::vector<MergedTable> merged;
  for (int hour = 0; hour < 20; ++hour) restart(64);
  for (const FragmentId p : {0, 1}) {
    restart(64);
    trained.push_back(ledger.trained());
    merged.push_back(ledger.merged_table(p));
  }
  for (const bool stored : {false, true}) {
    for (const FragmentId first : {0, 1}) {
      ledger.clear();
      if (stored) ledger.take_up({&trained[first], &trained[1 - first]});
      for (const FragmentId p : {first, 1 - first}) ledger.settle(p, merged[p]);
      EXPECT_EQ(run_tokens(), 10 * incarnations) << stored << first;
      std::uint64_t of_all = 0, of_one = 0;
      for (const auto& [incarnation, row] : ledger.trained()) {
        of_all += row.tokens;
        of_one += row.learner == "7" ? row.tokens : 0;
      }
      EXPECT_EQ(of_all, 10 * incarnations);
      EXPECT_EQ(of_one, stored ? 220U : 0U);
    }
  }
}

}  // namespace
}  // namespace diloco::syncer_core
