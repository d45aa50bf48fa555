#include <zmq.h>

#include <array>
#include <cstring>
#include <memory>
#include <string>
#include <vector>

#include "diloco/base/errors.h"
#include "diloco/bench/side_by_side.h"
#include "diloco/bench/workload.h"
#include "diloco/transport/keys.h"

namespace diloco::bench {
namespace {

constexpr std::size_t kPiece = 1 << 20;  // bytes of one message

void check(bool ok, const char* what) {
  if (!ok) throw TransportError(std::string("libzmq over loopback: ") + what + ": " + zmq_strerror(zmq_errno()));
}

// So many connections, each with a sending and a receiving thread; libzmq has as many of its own at either end.
class Lanes {
 public:
  Lanes(std::uint64_t bytes, unsigned count, bool encrypted) : messages_((bytes + kPiece - 1) / kPiece), lines_(count) {
    for (void*& context : contexts_) {
      context = zmq_ctx_new();
      zmq_ctx_set(context, ZMQ_IO_THREADS, static_cast<int>(count));
    }
    const KeyPair here = make_key_pair(), there = make_key_pair();
    for (Line& line : lines_) {
      line.to = open(contexts_[1]);
      line.from = open(contexts_[0]);
      if (encrypted) {
        const int server = 1;
        zmq_setsockopt(line.to, ZMQ_CURVE_SERVER, &server, sizeof server);
        set(line.to, ZMQ_CURVE_SECRETKEY, there.secret);
        set(line.from, ZMQ_CURVE_SERVERKEY, there.open);
        set(line.from, ZMQ_CURVE_PUBLICKEY, here.open);
        set(line.from, ZMQ_CURVE_SECRETKEY, here.secret);
      }
      check(zmq_bind(line.to, "tcp://127.0.0.1:*") == 0, "bind");
      char endpoint[256] = {};
      std::size_t size = sizeof endpoint;
      zmq_getsockopt(line.to, ZMQ_LAST_ENDPOINT, endpoint, &size);
      check(zmq_connect(line.from, endpoint) == 0, "connect");
    }
  }
  ~Lanes() {
    for (const Line& line : lines_) {
      zmq_close(line.from);
      zmq_close(line.to);
    }
    for (void* context : contexts_) zmq_ctx_term(context);
  }
  Lanes(const Lanes&) = delete;
  Lanes& operator=(const Lanes&) = delete;

  void run() {
    const auto count = static_cast<unsigned>(lines_.size());
    side_by_side(2 * count, [&](unsigned i) {
      const unsigned line = i / 2;
      const std::uint64_t share = messages_ / count + (line < messages_ % count);
      if (i % 2 == 0) receive(lines_[line], share);
      else send(lines_[line], share);
    });
  }

 private:
  struct Line {
    void* from = nullptr;
    void* to = nullptr;
  };

  static void set(void* socket, int option, const std::string& key) { zmq_setsockopt(socket, option, key.data(), key.size()); }
  static void* open(void* context) {
    void* socket = zmq_socket(context, ZMQ_PAIR);
    check(socket != nullptr, "socket");
    const int queued = 8, now = 0, patience = 60'000;
    for (const int option : {ZMQ_SNDHWM, ZMQ_RCVHWM}) zmq_setsockopt(socket, option, &queued, sizeof queued);
    for (const int option : {ZMQ_SNDTIMEO, ZMQ_RCVTIMEO}) zmq_setsockopt(socket, option, &patience, sizeof patience);
    zmq_setsockopt(socket, ZMQ_LINGER, &now, sizeof now);
    return socket;
  }
  void send(const Line& line, std::uint64_t messages) {
    for (std::uint64_t i = 0; i < messages; ++i) {
      zmq_msg_t message;
      zmq_msg_init_data(&message, piece_.data(), piece_.size(), [](void*, void*) {}, nullptr);
      check(zmq_msg_send(&message, line.from, 0) >= 0, "send");
    }
  }
  void receive(const Line& line, std::uint64_t messages) {
    std::vector<std::byte> out(kPiece);
    for (std::uint64_t i = 0; i < messages; ++i) {
      zmq_msg_t message;
      zmq_msg_init(&message);
      check(zmq_msg_recv(&message, line.to, 0) >= 0, "receive");
      std::memcpy(out.data(), zmq_msg_data(&message), zmq_msg_size(&message));
      zmq_msg_close(&message);
    }
  }

  const std::uint64_t messages_;
  std::array<void*, 2> contexts_{};
  std::vector<Line> lines_;
  std::vector<std::byte> piece_ = std::vector<std::byte>(kPiece, std::byte{1});
};

}  // namespace

std::vector<Workload> curve_workloads(std::uint64_t bytes, const std::vector<unsigned>& lanes) {
  if (zmq_has("curve") == 0) return {};
  const auto run = [bytes](std::string name, unsigned count, bool encrypted) {
    const auto made = std::make_shared<Lanes>(bytes, count, encrypted);
    return Workload{std::move(name), bytes, [made] { made->run(); }};
  };
  std::vector<Workload> runs = {run("plain", 1, false)};
  for (const unsigned count : lanes) runs.push_back(run("curve " + std::to_string(count), count, true));
  return runs;
}

}  // namespace diloco::bench
