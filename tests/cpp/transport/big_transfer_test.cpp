// F068: a fragment of more than 2 GiB goes there and back in chunks, no message is longer than one, and what comes back is
// what left. A twentieth of 3 GiB by default; DILOCO_SOAK=1 makes it 3 GiB (and takes as much memory).
#include <cstring>

#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"
#include "sized.h"
#include "transport/transport_fixture.h"

namespace diloco::transport_test {
namespace {

constexpr std::uint64_t kChunk = 1 << 20, kWindow = 8 << 20;

// Any byte of it without having it in memory.
void read_big(std::uint64_t offset, std::span<std::byte> out) {
  for (std::size_t i = 0; i < out.size(); i += 8) {
    const std::uint64_t word = (offset + i) * 0x9e3779b97f4a7c15ull;
    std::memcpy(out.data() + i, &word, std::min<std::size_t>(8, out.size() - i));
  }
}

// One end: sends from its outbox, takes what comes, grants credit.
struct BigEnd {
  explicit BigEnd(std::function<void(OutFrame)> send) : say(std::move(send)) {
    outbox.reset(kWindow);
    credit.reset(kWindow, kWindow);
  }
  void push(Transfer transfer) {
    transfer.begin = std::make_shared<const std::string>(encode(Begin{}));
    outbox.push(std::move(transfer));
    pump();
  }
  void pump() {
    for (OutFrame& frame : outbox.take({}, kChunk).frames) say(std::move(frame));
  }
  void take(const InFrame& frame) {
    EXPECT_LE(frame.payload.size(), kChunk);
    Reassembly::Outcome outcome;
    if (frame.header.type == MessageType::kCredit) {
      outbox.grant(frame.header.offset);
      return pump();
    }
    if (frame.header.type == MessageType::kBegin) {
      outcome = in.begin(frame.header, Begin{}, frame.header.total, !sink, pool, sink);
    } else if (frame.header.type == MessageType::kChunk) {
      credit.receive(frame.payload.size());
      outcome = in.chunk(frame.header, frame.payload);
    }
    ASSERT_EQ(outcome.error, "");
    if (const auto total = credit.announce(kChunk)) {
      OutFrame grant = transport_test::frame(MessageType::kCredit);
      grant.header.offset = *total;
      say(std::move(grant));
    }
    if (!outcome.complete) return;
    complete = true;
    bytes = std::move(outcome.bytes);
  }

  std::function<void(OutFrame)> say;
  Outbox outbox;
  Reassembly in;
  Reassembly::Sink sink;
  ReceiverCredit credit;
  BufferPool pool;
  BufferPtr bytes;
  bool complete = false;
};

TEST(BigTransfer, AFragmentOfMoreThanTwoGibibytesComesBackAsItLeft) {
  const auto mebibytes = static_cast<std::uint64_t>(testing::sized("MiB", 3 * 1024 / 20, 3 * 1024));
  const std::uint64_t total = (mebibytes << 20) + 12;  // not a whole number of chunks
  World world(Kind::kZmq);
  ServerNode server(world);
  ClientNode client(world, server.endpoint);
  client->connect(Channel::kBulk);
  ASSERT_TRUE(run_until({&server, &client}, [&] { return !client.connected.empty(); }));
  ASSERT_TRUE(client->send(Channel::kBulk, frame(MessageType::kLane)));
  ASSERT_TRUE(run_until({&server, &client}, [&] { return !server.frames.empty(); }));
  const PeerId peer = server.frames.front().peer;
  server.frames.clear();

  BigEnd here([&](OutFrame out) { ASSERT_TRUE(client->send(Channel::kBulk, std::move(out))); });
  BigEnd there([&](OutFrame out) { ASSERT_TRUE(server->send(peer, std::move(out))); });
  std::uint64_t checked = 0;
  bool same = true;
  here.sink = [&](std::uint64_t offset, std::span<const std::byte> bytes) {
    std::vector<std::byte> expected(bytes.size());
    read_big(offset, expected);
    same = same && offset == checked && std::equal(bytes.begin(), bytes.end(), expected.begin());
    checked += bytes.size();
  };
  Transfer up;
  up.total = total;
  up.read = read_big;
  here.push(std::move(up));
  const auto serve = [&](BigEnd& end, Node& node) {
    for (const InFrame& in : node.frames) end.take(in);
    node.frames.clear();
  };
  const bool done = run_until({&server, &client}, [&] {
    serve(there, server);
    serve(here, client);
    if (there.complete && there.bytes) {
      Transfer down;
      down.total = there.bytes->size();
      down.image.bytes = std::exchange(there.bytes, nullptr);
      there.push(std::move(down));
    }
    return here.complete;
  }, 100);
  EXPECT_TRUE(done);
  EXPECT_EQ(checked, total);
  EXPECT_TRUE(same);
}

}  // namespace
}  // namespace diloco::transport_test
