// One world per test: servers and clients of one transport, and loops that poll all of them until something holds.
// Nothing here sleeps; a condition that never comes true ends at a deadline.
#pragma once

#include <gtest/gtest.h>

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "diloco/base/clock.h"
#include "support/inproc.h"
#include "diloco/transport/transport.h"
#include "scratch_dir.h"

namespace diloco::transport_test {

enum class Kind { kInproc, kZmq, kCurve };  // kCurve: ZeroMQ with keys
inline std::string kind_name(Kind kind) { return kind == Kind::kInproc ? "inproc" : kind == Kind::kZmq ? "zmq" : "curve"; }

// A syncer's keys and a learner's, as `diloco keygen` makes them.
struct Keys {
  Keys() {
    write_key_files(folder.path(), "syncer");
    write_key_files(folder.path(), "learner");
  }
  std::string file(const std::string& name) const { return folder.path() + "/" + name; }
  ServerKeys server() const { return *read_server_keys(file("syncer.secret"), file("learner.public")); }
  ClientKeys client() const { return *read_client_keys({file("learner.secret"), file("syncer.public")}); }
  diloco::testing::ScratchDir folder;
};

// Makes {server, client} pairs of one transport.
class World {
 public:
  explicit World(Kind kind) : inproc_(kind == Kind::kInproc ? InprocNetwork::make() : nullptr) {
    if (kind == Kind::kCurve) keys_ = std::make_unique<Keys>();
  }
  std::unique_ptr<ServerTransport> server(const TransportLimits& limits = {}) {
    if (keys_) return make_zmq_server(limits, keys_->server());
    return inproc_ ? inproc_->server(limits) : make_zmq_server(limits);
  }
  std::unique_ptr<ClientTransport> client(const std::string& endpoint, const TransportLimits& limits = {},
                                          const std::string& name = "") {
    if (keys_) return make_zmq_client(endpoint, limits, keys_->client());
    if (!inproc_) return make_zmq_client(endpoint, limits);
    inproc_->name_next_client(name);
    return inproc_->client(endpoint, limits);
  }
  InprocNetwork* inproc() { return inproc_.get(); }  // null with ZeroMQ

 private:
  std::shared_ptr<InprocNetwork> inproc_;
  std::unique_ptr<Keys> keys_;
};

// One side and everything it has seen.
class Node {
 public:
  virtual ~Node() = default;
  virtual bool poll(Seconds timeout) = 0;  // true if something happened

  std::vector<InFrame> frames;
  std::vector<PeerGone> gone;
  std::vector<TurnedAway> turned_away;
  std::vector<Channel> connected;
  std::vector<Disconnected> disconnected;
  std::vector<std::string> order;  // "frame", "gone", "connected", "disconnected" as they came

 protected:
  bool keep(std::vector<TransportEvent>& events) {
    for (TransportEvent& event : events) {
      if (auto* frame = std::get_if<InFrame>(&event)) {
        frames.push_back(std::move(*frame));
        order.push_back("frame");
      } else if (auto* peer = std::get_if<PeerGone>(&event)) {
        gone.push_back(*peer);
        order.push_back("gone");
      } else if (auto* stranger = std::get_if<TurnedAway>(&event)) {
        turned_away.push_back(*stranger);
      } else if (auto* up = std::get_if<Connected>(&event)) {
        connected.push_back(up->channel);
        order.push_back("connected");
      } else if (!std::holds_alternative<Arriving>(event)) {
        disconnected.push_back(std::get<Disconnected>(event));
        order.push_back("disconnected");
      }
    }
    return !events.empty();
  }
};

class ServerNode : public Node {
 public:
  explicit ServerNode(World& world, const TransportLimits& limits = {}, const std::string& bind = "127.0.0.1:0")
      : ServerNode(world.server(limits), bind) {}
  explicit ServerNode(std::unique_ptr<ServerTransport> made, const std::string& bind = "127.0.0.1:0")
      : transport(std::move(made)), endpoint(transport->bind(bind)) {}
  bool poll(Seconds timeout) override {
    std::vector<TransportEvent> events;
    transport->poll(timeout, &events);
    return keep(events);
  }
  ServerTransport* operator->() { return transport.get(); }
  // Peer of the first frame whose header carries this incarnation; 0 if none has come.
  PeerId peer(Incarnation incarnation) const {
    for (auto frame = frames.rbegin(); frame != frames.rend(); ++frame) {
      if (frame->header.incarnation == incarnation) return frame->peer;
    }
    return 0;
  }
  bool lost(PeerId peer) const {
    for (const PeerGone& one : gone) {
      if (one.peer == peer) return true;
    }
    return false;
  }
  std::unique_ptr<ServerTransport> transport;
  std::string endpoint;
};

class ClientNode : public Node {
 public:
  ClientNode(World& world, const std::string& endpoint, const TransportLimits& limits = {},
             const std::string& name = "")
      : ClientNode(world.client(endpoint, limits, name)) {}
  explicit ClientNode(std::unique_ptr<ClientTransport> made) : transport(std::move(made)) {}
  bool poll(Seconds timeout) override {
    std::vector<TransportEvent> events;
    transport->poll(timeout, &events);
    return keep(events);
  }
  ClientTransport* operator->() { return transport.get(); }
  std::unique_ptr<ClientTransport> transport;
};

// Polls all nodes until `done` holds; false if that took longer than `limit_s`.
inline bool run_until(const std::vector<Node*>& nodes, const std::function<bool()>& done, Seconds limit_s = 20.0) {
  const TimePoint deadline = monotonic_now() + limit_s;
  while (!done()) {
    if (monotonic_now() >= deadline) return done();
    bool news = false;
    for (Node* node : nodes) news = node->poll(0) || news;
    if (!news && !nodes.empty()) nodes[0]->poll(0.001);
  }
  return true;
}

// For an end whose close() must deliver all that is queued, however slowly the other end reads.
inline TransportLimits long_linger() {
  TransportLimits limits;
  limits.linger_s = 60;
  return limits;
}

// Polls for a stretch of time in which something must *not* happen.
inline void run_for(const std::vector<Node*>& nodes, Seconds duration) {
  const TimePoint end = monotonic_now() + duration;
  run_until(nodes, [&] { return monotonic_now() >= end; }, duration + 1);
}

inline OutFrame frame(MessageType type, std::string body = "", Incarnation incarnation = 0) {
  OutFrame out;
  out.header.type = type;
  out.header.incarnation = incarnation;
  out.body = std::move(body);
  return out;
}

inline OutFrame chunk(Slice slice, std::uint64_t offset = 0, Incarnation incarnation = 0) {
  OutFrame out = frame(MessageType::kChunk, "", incarnation);
  out.header.offset = offset;
  out.slice = std::move(slice);
  return out;
}

inline std::string text_of(const InFrame& frame) {
  return {reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size()};
}

inline BufferPtr pattern(std::size_t bytes, unsigned seed = 1) {
  auto buffer = Buffer::make(bytes);
  for (std::size_t i = 0; i < bytes; ++i) buffer->data()[i] = static_cast<std::byte>(i * 31 + i / 251 + seed);
  return buffer;
}

// Parameterised over all transports.
class Transport : public ::testing::TestWithParam<Kind> {
 protected:
  World world{GetParam()};
  bool zmq() const { return GetParam() != Kind::kInproc; }

  // Connects one channel and, with `incarnation`, says HELLO (LANE on bulk) and waits until the server has it.
  void join(ServerNode& server, ClientNode& client, Channel channel, Incarnation incarnation) {
    const std::size_t before = client.connected.size();
    client->connect(channel);
    ASSERT_TRUE(run_until({&server, &client}, [&] { return client.connected.size() > before; }));
    const std::size_t frames = server.frames.size();
    const bool control = channel == Channel::kControl;
    ASSERT_TRUE(client->send(channel, frame(control ? MessageType::kHello : MessageType::kLane, control ? "hello" : "",
                                            incarnation)));
    ASSERT_TRUE(run_until({&server, &client}, [&] { return server.frames.size() > frames; }));
  }
};

}  // namespace diloco::transport_test
