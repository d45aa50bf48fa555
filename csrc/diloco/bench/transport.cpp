#include <atomic>
#include <memory>
#include <thread>
#include <utility>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/base/settings.h"
#include "diloco/bench/raw_tcp.h"
#include "diloco/bench/wire.h"
#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"
#include "diloco/transport/transport.h"

namespace diloco::bench {
namespace {

class Raw {
 public:
  explicit Raw(std::uint64_t bytes) : from_(filled(bytes)), to_(filled(bytes)) {}
  Seconds run() {
    const TimePoint start = monotonic_now();
    std::thread receiver([this] {
      receive_all(line_.end(1), {to_->data(), to_->size()});
      const std::byte done{1};
      send_all(line_.end(1), {&done, 1});
    });
    send_all(line_.end(0), from_->bytes());
    std::byte done{};
    receive_all(line_.end(0), {&done, 1});
    const Seconds took = monotonic_now() - start;
    receiver.join();
    return took;
  }

 private:
  RawTcp line_;
  BufferPtr from_, to_;
};

// The ends as the product has them: a transport, and behind it what a core does with a transfer.
class Receiver {
 public:
  Receiver() : server_(make_zmq_server({})), endpoint_(server_->bind("127.0.0.1:0")), thread_([this] { serve(); }) {
    credit_.reset(Settings{}.transfer_window_bytes(), Settings{}.transfer_window_bytes());
  }
  ~Receiver() {
    stop_ = true;
    server_->wake();
    thread_.join();
  }
  const std::string& endpoint() const { return endpoint_; }

 private:
  void serve() {
    std::vector<TransportEvent> events;
    while (!stop_) {
      events.clear();
      server_->poll(kPatience, &events);
      for (const TransportEvent& event : events) {
        if (const auto* frame = std::get_if<InFrame>(&event)) take(*frame);
      }
    }
  }
  void take(const InFrame& frame) {
    if (frame.header.type == MessageType::kHeartbeat) control_ = frame.peer;
    Reassembly::Outcome outcome;
    if (frame.header.type == MessageType::kBegin) {
      arrivals_.keep_at_least(frame.header.total);
      outcome = reassembly_.begin(frame.header, {}, frame.header.total, true, arrivals_);
    } else if (frame.header.type == MessageType::kChunk) {
      credit_.receive(frame.payload.size());
      outcome = reassembly_.chunk(frame.header, frame.payload);
    } else {
      return;
    }
    const auto total = outcome.complete ? credit_.grant_now() : credit_.announce();
    if (total) say(*total);
  }
  void say(std::uint64_t granted) {
    OutFrame credit;
    credit.header.type = MessageType::kCredit;
    credit.header.offset = granted;
    credit.header.total = credit_.received();
    server_->send(control_, std::move(credit));
  }

  std::unique_ptr<ServerTransport> server_;
  const std::string endpoint_;
  PeerId control_ = 0;
  BufferPool arrivals_;
  Reassembly reassembly_;
  ReceiverCredit credit_;
  std::atomic<bool> stop_ = false;
  std::thread thread_;  // last: uses all of the above
};

class Ours {
 public:
  explicit Ours(std::uint64_t bytes) : from_(filled(bytes)), client_(make_zmq_client(receiver_.endpoint(), {})) {
    outbox_.reset(Settings{}.transfer_window_bytes());
    for (const Channel channel : {Channel::kControl, Channel::kBulk}) {
      client_->connect(channel);
      for (connected_ = false; !connected_;) wait();
    }
    client_->send(Channel::kControl, {});  // a heartbeat: says which connection is this one
  }
  Seconds run() {
    const TimePoint start = monotonic_now();
    Transfer transfer;
    transfer.image.bytes = from_;
    transfer.total = from_->size();
    transfer.begin = std::make_shared<const std::string>(encode(Begin{}));
    outbox_.push(std::move(transfer));
    const std::uint64_t end = outbox_.bytes_sent() + from_->size();
    while (true) {
      for (OutFrame& frame : outbox_.take({}, Settings{}.chunk_bytes).frames) client_->send(Channel::kBulk, std::move(frame));
      if (received_ == end) return monotonic_now() - start;
      wait();
    }
  }

 private:
  void wait() {
    std::vector<TransportEvent> events;
    client_->poll(kPatience, &events);
    if (events.empty()) throw TransportError("the transport of the benchmark has stalled; please report this");
    for (const TransportEvent& event : events) {
      if (std::holds_alternative<Connected>(event)) connected_ = true;
      if (const auto* down = std::get_if<Disconnected>(&event)) throw TransportError("loopback: " + down->why);
      const auto* frame = std::get_if<InFrame>(&event);
      if (!frame || frame->header.type != MessageType::kCredit) continue;
      received_ = frame->header.total;
      outbox_.grant(frame->header.offset, frame->header.total);
    }
  }

  BufferPtr from_;
  Receiver receiver_;
  std::unique_ptr<ClientTransport> client_;
  Outbox outbox_;
  std::uint64_t received_ = 0;
  bool connected_ = false;
};

}  // namespace

std::vector<Run> transport_runs(std::uint64_t bytes) {
  const auto raw = std::make_shared<Raw>(bytes);
  const auto ours = std::make_shared<Ours>(bytes);
  return {{"raw tcp", [raw] { return raw->run(); }}, {"transport", [ours] { return ours->run(); }}};
}

}  // namespace diloco::bench
