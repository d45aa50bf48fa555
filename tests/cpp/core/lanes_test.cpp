// A transfer over several lanes: what an outbox spreads, a reassembly puts together again in whatever order the lanes
// deliver, and a lane that breaks the rules is found out.
#include <gtest/gtest.h>

#include <deque>
#include <random>

#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"

namespace diloco {
namespace {

constexpr std::uint64_t kChunk = 64;

ConstBufferPtr counted(std::uint64_t bytes, unsigned seed) {
  auto out = Buffer::make(bytes);
  std::minstd_rand random(seed + 1);
  for (std::uint64_t i = 0; i < bytes; ++i) out->data()[i] = static_cast<std::byte>(random());
  return out;
}

Transfer transfer_of(FragmentId fragment, ConstBufferPtr bytes) {
  Begin begin;
  begin.fragment = fragment;
  begin.kind = PayloadKind::kImage;
  Transfer out;
  out.fragment = fragment;
  out.total = bytes->size();
  out.image.bytes = std::move(bytes);
  out.begin = std::make_shared<const std::string>(encode(begin));
  return out;
}

// One receiver with the transfers it has been sent, each lane a queue of its own.
struct Wire {
  explicit Wire(std::uint32_t lanes) : queues(lanes) { in.reset(lanes, kChunk); }

  void send(Outbox& outbox) {
    for (OutFrame& frame : outbox.take({}, kChunk, static_cast<std::uint32_t>(queues.size())).frames) {
      queues.at(frame.header.lane).push_back(std::move(frame));
    }
  }
  Reassembly::Outcome deliver(std::size_t lane) {
    const OutFrame frame = std::move(queues[lane].front());
    queues[lane].pop_front();
    if (frame.header.type == MessageType::kChunk) return in.chunk(frame.header, frame.payload());
    if (in.begun(frame.header)) return in.follow(frame.header);
    std::string why;
    return in.begin(frame.header, *decode_begin(frame.payload(), &why), frame.header.total, true, pool);
  }

  std::vector<std::deque<OutFrame>> queues;
  Reassembly in;
  BufferPool pool;
};

TEST(Lanes, DeliverInAnyOrderAndEveryTransferComesWhole) {
  for (unsigned seed = 0; seed < 300; ++seed) {
    std::mt19937 random(seed);
    const std::uint32_t lanes = 1 + random() % 5;
    Wire wire(lanes);
    Outbox outbox;
    const std::uint64_t window = kChunk * (1 + random() % 40);
    outbox.reset(window);
    std::vector<ConstBufferPtr> sent;
    for (FragmentId p = 0; p < 12; ++p) {
      sent.push_back(counted(random() % (kChunk * 12), seed * 100 + p));
      outbox.push(transfer_of(p, sent.back()));
    }
    std::set<FragmentId> complete;
    std::uint64_t received = 0;
    while (true) {
      wire.send(outbox);
      std::vector<std::size_t> waiting;
      for (std::size_t lane = 0; lane < lanes; ++lane) {
        if (!wire.queues[lane].empty()) waiting.push_back(lane);
      }
      if (waiting.empty()) break;
      const std::size_t lane = waiting[random() % waiting.size()];
      received += wire.queues[lane].front().slice.size;
      const auto outcome = wire.deliver(lane);
      ASSERT_EQ(outcome.error, "") << "seed " << seed;
      outbox.grant(received + window);
      if (!outcome.complete) continue;
      const FragmentId p = outcome.complete->fragment;
      ASSERT_TRUE(complete.insert(p).second);
      ASSERT_EQ(outcome.bytes->size(), sent[p]->size());
      EXPECT_TRUE(std::equal(sent[p]->bytes().begin(), sent[p]->bytes().end(), outcome.bytes->data())) << "seed " << seed;
    }
    EXPECT_EQ(complete.size(), sent.size()) << "seed " << seed;
    EXPECT_EQ(wire.in.bytes_held(), 0u);
    EXPECT_TRUE(outbox.idle());
  }
}

TEST(Lanes, PackedChunksTakeLessCreditAndArriveAsTheyWere) {
  const BufferPtr bytes = Buffer::make(5 * kChunk + 40);
  std::copy_n(counted(kChunk, 1)->data(), kChunk, bytes->data() + kChunk);  // This chunk cannot be packed.
  for (const bool damaged : {false, true}) {
    Wire wire(1);
    Outbox outbox;
    outbox.reset(1 << 20);
    Transfer transfer = transfer_of(0, bytes);
    transfer.packs = true;
    outbox.push(std::move(transfer));
    wire.send(outbox);
    EXPECT_LT(outbox.bytes_sent(), 3 * kChunk);
    if (damaged) wire.queues[0].back().slice = wire.queues[0][1].slice;
    if (damaged) wire.queues[0].back().header.codec = kPackedChunk;
    Reassembly::Outcome outcome;
    while (!wire.queues[0].empty()) outcome = wire.deliver(0);
    EXPECT_EQ(outcome.error, damaged ? "packed CHUNK does not hold 40 bytes" : "");
    EXPECT_EQ(outcome.bytes && std::ranges::equal(outcome.bytes->bytes(), bytes->bytes()), !damaged);
  }
}

TEST(Lanes, ALaterTransferMayBeWholeBeforeAnEarlierOne) {
  Wire wire(2);
  Outbox outbox;
  outbox.reset(1 << 20);
  outbox.push(transfer_of(0, counted(kChunk * 2, 1)));
  outbox.push(transfer_of(1, counted(kChunk, 2)));  // lane 0 alone has a chunk of it
  wire.send(outbox);
  std::vector<FragmentId> order;
  for (const std::size_t lane : {0u, 0u, 0u, 0u, 1u, 1u}) {
    const auto outcome = wire.deliver(lane);
    ASSERT_EQ(outcome.error, "");
    if (outcome.complete) order.push_back(outcome.complete->fragment);
  }
  EXPECT_EQ(order, (std::vector<FragmentId>{1, 0}));
  EXPECT_FALSE(wire.in.arriving(0, PayloadKind::kImage));
}

TEST(Lanes, WhatALaneMayNotSendEndsIt) {
  const auto first_error = [](const auto& spoil) {
    Wire wire(3);
    Outbox outbox;
    outbox.reset(1 << 20);
    outbox.push(transfer_of(4, counted(kChunk * 7 + 5, 1)));
    wire.send(outbox);
    spoil(wire.queues);
    for (std::size_t lane = 0; lane < 3; ++lane) {
      while (!wire.queues[lane].empty()) {
        if (const auto outcome = wire.deliver(lane); !outcome.error.empty()) return outcome.error;
      }
    }
    return std::string("nothing");
  };
  using Queues = std::vector<std::deque<OutFrame>>;
  EXPECT_EQ(first_error([](Queues&) {}), "nothing");
  EXPECT_EQ(first_error([](Queues& q) { q[1][1].header.offset += kChunk; }), "CHUNK at byte 128; expected 64");
  EXPECT_EQ(first_error([](Queues& q) { q[1].push_back(q[1].back()); }), "CHUNK without BEGIN");
  EXPECT_EQ(first_error([](Queues& q) { q[2].push_front(q[2].front()); }),
            "BEGIN of transfer 1 while transfer 1 is at byte 128 of 453");
  EXPECT_EQ(first_error([](Queues& q) { q[1].front().header.total -= 1; }),
            "BEGIN of transfer 1 on lane 1: 452 bytes of fragment 4; on another lane 453 of 4");
  EXPECT_EQ(first_error([](Queues& q) { q[2].front().header.codec = 3; }),
            "BEGIN claims codec 3; element types follow from the settings, codec is 0");
  EXPECT_EQ(first_error([](Queues& q) { q[0][1].slice.size -= 1; }), "CHUNK of 63 bytes at byte 0; with 3 lanes it has 64");
  EXPECT_EQ(first_error([](Queues& q) { q[1].erase(q[1].begin()); }), "CHUNK without BEGIN");
  EXPECT_EQ(first_error([](Queues& q) {
              OutFrame begin = q[2].front();
              begin.header.transfer = 2;
              begin.header.total = kChunk;
              q[2].push_back(std::move(begin));
            }),
            "BEGIN of transfer 2 on lane 2, which has no chunk of its 64 bytes");
}

}  // namespace
}  // namespace diloco
