// Requests for weights and files, told to the bare core. Its weights are zeros, and each fragment is larger than the window.
#include "sim/bare_syncer.h"

namespace diloco::sim {
namespace {

struct Fetching : BareSyncer {
  static constexpr std::uint64_t kPieceBytes = kObjectPieceBytes, kPackedBytes = 1 + kPieceBytes * 7 / 8;
  static constexpr std::uint64_t kInWindow = kObjectWindowBytes / kPackedBytes, kPieces = kInWindow + 2, kBytes = kPieces * kPieceBytes;

  Fetching() {
    settings.heartbeat_timeout_s = 600.0;
    settings.credit_window_bytes = 64 << 20;
    settings.max_full_transfers = 2;
    layout.tensors = {{"a", {kBytes / 4}, Dtype::kF32, {}}, {"b", {kBytes / 4}, Dtype::kF32, {}}};
  }
  // Only fragment 0 gets its weights.
  void begin() {
    make();
    session = join(1, 1, 0, "learner");
    upload(2, 1, session, 0, 1, {});
  }
  void ask(PeerId peer, std::uint64_t pieces, ObjectRequest piece = {.name = "weights/0"}) {
    piece.count = kPieceBytes;
    for (; pieces > 0; --pieces, piece.offset += piece.count) request(peer, piece);
  }
  void receipts(PeerId peer, std::uint64_t pieces) { request(peer, {.verb = ObjectVerb::kCredit, .offset = pieces * kPackedBytes}); }
  std::size_t answers(PeerId peer) const { return count(peer, MessageType::kObjectReply); }
  const OutFrame& answer(PeerId peer) const { return *last(peer, MessageType::kObjectReply); }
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
  ask(10, 1, {.name = "weights/1"});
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
  ask(10, kPieces, {.name = "weights/0", .stamp = zeros});
  EXPECT_EQ(answers(10), kPieces);
  EXPECT_TRUE(answer(10).payload().empty());
  ask(10, 1, {.name = "weights/0", .stamp = zeros + 1});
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
  ask(10, 1, {.name = "weights/1"});
  handle(PeerGoneEvent{1, "killed"});
  layout = small_layout();
  ASSERT_NE(join(3, 2, 0, "of-another-model"), 0U);
  EXPECT_TRUE(refused(10, "begun anew"));
}

TEST_F(Fetching, RequestsOutOfRangeAreRefusedWithTheirReason) {
  begin();
  PeerId peer = 10;
  const auto expect_cut = [&](const ObjectRequest& asked, const char* text, std::size_t times = 1) {
    for (++peer; times > 0; --times) request(peer, asked);
    EXPECT_TRUE(refused(peer, text)) << text;
  };
  expect_cut({.verb = ObjectVerb{5}}, "a verb of 0 to 4, got 5");
  expect_cut({.dtype = Dtype::kF64}, "a dtype of 0 to 2, got 3");
  expect_cut({.count = 0}, "a count of 1 to");
  expect_cut({.offset = UINT64_MAX, .count = 8}, "an offset of 0 to");
  expect_cut({.name = "weights/1"}, "open requests", kMostOpenRequests + 1);
  expect_cut({.name = "weights/1", .data = std::string(kWrittenPieceBytes, 'x')}, "open requests", 4);
  const auto expect_refusal = [&](const ObjectRequest& asked, const char* text) {
    request(++peer, asked);
    EXPECT_EQ(ObjectOutcome{answer(peer).header.flags}, ObjectOutcome::kRefused);
    EXPECT_NE(answer(peer).body.find(text), std::string::npos) << answer(peer).body;
  };
  for (const char* name : {"weights/2", "weights/4294967296", "weights/0x", "weights"}) expect_refusal({.name = name}, "got fragment");
  expect_refusal({.name = "weights/0", .offset = kBytes - 4, .count = 8}, "got 8 from");
  expect_refusal({.name = "weights/0", .offset = 2, .count = 8}, "whole elements");
  expect_refusal({.name = "weights/0", .count = 7}, "whole elements");
  expect_refusal({.name = "other"}, "no object of that name");
}

TEST_F(Fetching, AWholeObjectComesInPiecesAndCreditCannotBeGivenInAdvance) {
  begin();
  receipts(10, 1000);
  request(10, {.name = "weights/0"});
  EXPECT_EQ(answers(10), kInWindow);
  receipts(10, 1000);
  EXPECT_EQ(answers(10), kPieces);
  EXPECT_EQ(answer(10).header.offset, kBytes - kPieceBytes);
  EXPECT_EQ(answer(10).header.total, kBytes);
}

TEST_F(Fetching, ASlowDiskHasABoundedQueueAlsoIfClientsComeAndGo) {
  begin();
  for (PeerId peer = 100; peer < 200; ++peer) {
    request(peer, {.name = "files/form.zip"});
    handle(PeerGoneEvent{peer, "killed"});
  }
  request(10, {.id = 7, .name = "files/form.zip"});
  ASSERT_EQ(files.size(), 16U);
  handle(FileServed{reply_frame(files.front(), ObjectOutcome::kDone, "old", 3)});
  ASSERT_EQ(files.size(), 17U);
  handle(FileServed{reply_frame(files.back(), ObjectOutcome::kDone, "new", 3)});
  ASSERT_EQ(answers(10), 1U);
  EXPECT_EQ(answer(10).body, "new");
  EXPECT_EQ(answer(10).header.transfer, 7U);
}

}  // namespace
}  // namespace diloco::sim
