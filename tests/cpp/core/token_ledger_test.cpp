#include "diloco/core/learner/token_ledger.h"

#include <gtest/gtest.h>

#include <random>

namespace diloco::learner_core {
namespace {

using Spans = std::vector<std::tuple<std::uint64_t, std::uint64_t, DiscardReason>>;

Spans spans(const TokenLedger::Discards& discards) {
  Spans out;
  for (const Discard& discard : discards) out.emplace_back(discard.from, discard.to, discard.reason);
  return out;
}

// Sends the work up to `to`, at ten tokens a step.
void send(TokenLedger& ledger, std::uint64_t to, BufferPtr left = nullptr) {
  SentImage copy;
  copy.staged.from = ledger.from();
  copy.staged.to = copy.tag = to;
  copy.staged.left = std::move(left);
  copy.steps_at_to = to / 10;
  ledger.add_copy(std::move(copy));
  ledger.copy_has_left(to);
}

TEST(TokenLedger, AMergedCopyIsSettledOnce) {
  TokenLedger ledger(0);
  send(ledger, 100);
  for (int version = 0; version < 2; ++version) {
    EXPECT_TRUE(ledger.take_version(100).empty());
    EXPECT_EQ(ledger.merged_tokens(), 100u);
    EXPECT_EQ(ledger.merged_contributions(), 1u);
    EXPECT_EQ(ledger.from_steps(), 10u);
    EXPECT_EQ(ledger.outstanding(130), 30u);
  }
}

TEST(TokenLedger, DroppedWorkThatWasSentMayStillBeMerged) {
  TokenLedger ledger(0);
  send(ledger, 100);
  EXPECT_EQ(spans(ledger.drop_local_work(150, 15, DiscardReason::kOverwritten)),
            (Spans{{0, 100, DiscardReason::kInFlight}, {100, 150, DiscardReason::kOverwritten}}));
  EXPECT_EQ(ledger.outstanding(150), 100u);
  EXPECT_TRUE(ledger.take_version(100).empty());
  EXPECT_EQ(ledger.merged_tokens(), 100u);
  EXPECT_EQ(ledger.outstanding(150), 0u);
}

TEST(TokenLedger, ARefusalGivesUpOnlyWhatNoOtherCopyHolds) {
  TokenLedger ledger(0);
  send(ledger, 60);
  send(ledger, 100);
  ledger.drop_local_work(100, 10, DiscardReason::kOverwritten);
  EXPECT_EQ(spans(ledger.refuse_copy(0, 100, DiscardReason::kStale)), (Spans{{60, 100, DiscardReason::kStale}}));
  EXPECT_EQ(spans(ledger.refuse_copy(0, 60, DiscardReason::kStale)), (Spans{{0, 60, DiscardReason::kStale}}));
  EXPECT_FALSE(ledger.in_limbo());
}

TEST(TokenLedger, AnAddedFragmentHasNoPartInEarlierTokens) {
  TokenLedger ledger(3);
  const auto discards = ledger.begin_at(70, 7);
  EXPECT_EQ(spans(discards), (Spans{{0, 70, DiscardReason::kAbsent}}));
  EXPECT_EQ(discards.at(0).fragment, 3u);
  EXPECT_EQ(ledger.outstanding(90), 20u);
}

TEST(TokenLedger, KeepsTheTwoNewestCopiesThatHaveLeft) {
  TokenLedger ledger(0);
  for (const std::uint64_t to : {10u, 20u, 30u}) send(ledger, to);
  EXPECT_EQ(ledger.copy_until(10), nullptr);
  EXPECT_NE(ledger.copy_until(20), nullptr);
  EXPECT_NE(ledger.copy_until(30), nullptr);
}

TEST(TokenLedger, TheResidualIsThatOfTheMergedCopy) {
  TokenLedger ledger(0);
  const BufferPtr first = Buffer::make(4), second = Buffer::make(4);
  send(ledger, 10, first);
  send(ledger, 20, second);
  ledger.commit_residual(0);
  EXPECT_EQ(ledger.residual(), nullptr);
  ledger.commit_residual(10);
  EXPECT_EQ(ledger.residual(), first);
}

TEST(TokenLedger, EveryTokenIsMergedDiscardedOrOutstanding) {
  for (unsigned seed = 0; seed < 200; ++seed) {
    std::mt19937 random(seed);
    TokenLedger ledger(0);
    std::uint64_t tokens = 0, discarded = 0, merged_to = 0;
    const auto count = [&](const TokenLedger::Discards& discards) {
      for (const Discard& discard : discards) discarded += discard.reason == DiscardReason::kInFlight ? 0 : discard.to - discard.from;
    };
    for (int event = 0; event < 100; ++event) {
      tokens += 10;
      const auto action = random() % 4;
      if (action == 0) send(ledger, tokens);
      if (action == 1) count(ledger.drop_local_work(tokens, tokens / 10, DiscardReason::kOverwritten));
      if (action > 1 && !ledger.sent().empty()) {
        const Staged copy = ledger.sent()[random() % ledger.sent().size()].staged;
        if (action == 2) count(ledger.refuse_copy(copy.from, copy.to, DiscardReason::kStale));
        if (action == 3 && copy.from >= merged_to) count(ledger.take_version(merged_to = copy.to));
      }
      ASSERT_EQ(ledger.merged_tokens() + discarded + ledger.outstanding(tokens), tokens) << "seed " << seed << ", event " << event;
    }
  }
}

}  // namespace
}  // namespace diloco::learner_core
