// FETCH, told to the bare core. Its weights are zeros, and each fragment is larger than the window.
#include "diloco/wire/fetch.h"

#include "sim/bare_syncer.h"

namespace diloco::sim {
namespace {

struct Fetching : BareSyncer {
  static constexpr std::uint64_t kPieces = 50, kPieceBytes = 4 * kFetchPieceElements, kInWindow = kFetchWindowBytes / kPieceBytes;
  static constexpr std::uint64_t kPackedBytes = 1 + kPieceBytes * 7 / 8;

  Fetching() {
    settings.heartbeat_timeout_s = 600.0;
    settings.credit_window_bytes = 64 << 20;
    settings.max_full_transfers = 2;
    layout.tensors = {{"a", {kPieces * kFetchPieceElements}, Dtype::kF32, {}}, {"b", {kPieces * kFetchPieceElements}, Dtype::kF32, {}}};
  }
  // Only fragment 0 gets its weights.
  void begin() {
    make();
    session = join(1, 1, 0, "learner");
    upload(2, 1, session, 0, 1, {});
  }
  void ask(PeerId peer, std::uint64_t pieces, Fetch fetch = {}) {
    fetch.count = kFetchPieceElements;
    for (; pieces > 0; --pieces, fetch.first += fetch.count) frame(peer, fetch_header(fetch));
  }
  void receipts(PeerId peer, int pieces) {
    for (; pieces > 0; --pieces) frame(peer, fetch_header({.kind = FetchKind::kReceipt}));
  }
  std::size_t answers(PeerId peer) const { return count(peer, MessageType::kFetchReply); }
  const OutFrame& answer(PeerId peer) const { return *last(peer, MessageType::kFetchReply); }
  bool refused(PeerId peer, const std::string& text) const {
    return !cuts.empty() && cuts.back().peer == peer && answer(peer).body.find(text) != std::string::npos;
  }
  void wait_until(TimePoint then) {
    while (core->next_deadline() < then) {
      now = std::max(now, core->next_deadline());
      handle(Tick{});
    }
  }

  SessionId session = 0;
};

TEST_F(Fetching, EachReaderGetsAWindowPerRoundTripAndKeepsItsVersion) {
  begin();
  const Version first = core->fragment(0)->version;
  ask(10, kPieces);
  Hello hello;
  hello.learner_id = "of-a-later-epoch";
  hello.layout = layout;
  hello.highest_epoch = 7;
  frame(3, header_of(MessageType::kHello, 2), encode(hello));
  const Version second = core->fragment(0)->version;
  ASSERT_GT(second, first);
  ask(11, kPieces);
  for (const auto& [peer, version] : {std::pair(10, first), std::pair(11, second)}) {
    EXPECT_EQ(answers(peer), kInWindow);
    receipts(peer, 2);
    EXPECT_EQ(answers(peer), kPieces);
    EXPECT_EQ(answer(peer).header.version, version);
  }
}

TEST_F(Fetching, AVersionIsHeldOnlyWhileItIsRead) {
  begin();
  const auto holders = [this] { return core->fragment(0)->theta.use_count(); };
  const auto before = holders();
  for (const PeerId peer : {10, 11, 12}) ask(peer, kPieces);
  EXPECT_EQ(holders(), before + 2);
  EXPECT_EQ(answers(12), 0U);
  receipts(10, 2);
  EXPECT_EQ(holders(), before + 1);
  handle(PeerGoneEvent{11, "killed"});
  EXPECT_EQ(answers(12), kInWindow);
  EXPECT_EQ(holders(), before + 1);
}

TEST_F(Fetching, OnlyASilentReaderMakesRoomAndOnlyForOneThatWaits) {
  begin();
  ask(11, 1);
  wait_until(100.0);
  ask(10, 1, {.fragment = 1});
  receipts(11, 1);
  ask(12, 1);
  wait_until(150.0);
  EXPECT_TRUE(cuts.empty());
  wait_until(170.0);
  EXPECT_TRUE(refused(11, "while others wait"));
  EXPECT_EQ(answers(12), 1U);
  EXPECT_EQ(answers(10), 0U);
  upload(2, 1, session, 1, 2, {});
  EXPECT_EQ(answers(10), 1U);
}

TEST_F(Fetching, WhatIsHeldTakesNeitherBytesNorTheWindow) {
  begin();
  const std::uint64_t zeros = checksum(Buffer::make(kPieceBytes)->bytes());
  ask(10, kPieces, {.kind = FetchKind::kHeld, .held = zeros});
  EXPECT_EQ(answers(10), kPieces);
  EXPECT_TRUE(answer(10).payload().empty());
  ask(10, 1, {.kind = FetchKind::kHeld, .held = zeros + 1});
  EXPECT_EQ(answer(10).payload().size(), kPackedBytes);
}

TEST_F(Fetching, ReadersShareHalfOfTheBandwidthCap) {
  settings.bandwidth_cap_bytes_per_s = 4 * kPackedBytes;
  begin();
  for (const PeerId peer : {10, 11}) ask(peer, kPieces);
  wait_until(now + 10.0);
  for (const PeerId peer : {10, 11}) EXPECT_NEAR(static_cast<double>(answers(peer)), 10.0, 1.0);
}

TEST_F(Fetching, AReaderOfARunThatBeginsAnewIsTold) {
  begin();
  ask(10, 1, {.fragment = 1});
  handle(PeerGoneEvent{1, "killed"});
  layout = small_layout();
  ASSERT_NE(join(3, 2, 0, "of-another-model"), 0U);
  EXPECT_TRUE(refused(10, "begun anew"));
}

TEST_F(Fetching, RequestsOutOfRangeAreRefusedWithTheirReason) {
  begin();
  PeerId peer = 10;
  const auto expect_refusal = [&](const Fetch& fetch, const char* text, std::size_t times = 1) {
    for (++peer; times > 0; --times) frame(peer, fetch_header(fetch));
    EXPECT_TRUE(refused(peer, text)) << text;
  };
  expect_refusal({.kind = FetchKind::kRefused}, "a kind of at most 3, got 4");
  expect_refusal({.dtype = Dtype::kF64}, "a dtype of at most 2, got 3");
  expect_refusal({.count = kFetchPieceElements + 1}, "got 65537");
  expect_refusal({.fragment = 2}, "got fragment 2");
  expect_refusal({.first = kPieces * kFetchPieceElements - 1, .count = 2}, "got 2 from");
  expect_refusal({.first = UINT64_MAX, .count = 2}, "got 2 from");
  expect_refusal({.kind = FetchKind::kReceipt}, "a receipt for each piece");
  expect_refusal({.kind = FetchKind::kRun}, "got a second", 2);
  expect_refusal({.count = 1}, "open requests", kFetchOpenPieces + 1);
}

}  // namespace
}  // namespace diloco::sim
