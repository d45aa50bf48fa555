#include <algorithm>
#include <utility>

#include "diloco/base/clock.h"
#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/transport/connection_table.h"
#include "diloco/transport/endpoint.h"
#include "diloco/transport/frame_check.h"
#include "diloco/transport/send_buffer.h"
#include "diloco/transport/turned_away.h"
#include "diloco/transport/zap_handler.h"
#include "diloco/transport/zmq_common.h"

namespace diloco {
namespace {

using namespace zmq_detail;

constexpr unsigned kMostIoThreads = 16;
constexpr Seconds kAcceptanceLimit = 0.25;

class Server {
 public:
  Server(const TransportLimits& limits, const std::optional<ServerKeys>& keys)
      : limits_(limits), router_(context_, ZMQ_ROUTER) {
    if (keys) {
      zap_ = std::make_unique<ZapHandler>(context_, AllowList(keys->allow_list));
      router_.set(ZMQ_CURVE_SERVER, 1);
      router_.set_text(ZMQ_CURVE_SECRETKEY, keys->own.secret);
      router_.set_text(ZMQ_ZAP_DOMAIN, "diloco");
    }
    set_common_options(router_, table_.largest_message(false), limits.first_frame_deadline_s);
    router_.set(ZMQ_RCVHWM, kQueuedMessages);
    router_.set(ZMQ_ROUTER_MANDATORY, 1);
    router_.set(ZMQ_BACKLOG, 1024);  // all learners come back at once after a restart
    monitor_ = Monitor(context_, router_,
                       ZMQ_EVENT_ACCEPTED | ZMQ_EVENT_DISCONNECTED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
                           ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH);
  }

  std::string bind(const std::string& text);
  void poll(Seconds timeout, std::vector<TransportEvent>* events);
  bool send(PeerId peer, OutFrame frame);
  void cut(PeerId peer) { table_.cut(peer); }
  bool is_local(PeerId peer) const { return table_.is_local(peer); }
  void set_max_peers(std::uint32_t most) { table_.set_max_peers(most); }
  void wake() { waker_.wake(); }
  void close();
  TransportCounters counters() const {
    TransportCounters counters = counters_;
    counters.turned_away = turned_away_.count();
    return counters;
  }

 private:
  void drain_monitor();
  void await_acceptance(int fd);
  void on_disconnected(int fd);
  void check_key(const std::string& routing_id, Peer& peer);
  void check_keys();
  bool drain_router(std::vector<TransportEvent>* events);
  void on_message(const Received& received, std::vector<TransportEvent>* events);

  const TransportLimits limits_;
  Context context_{kMostIoThreads};
  Socket router_;
  std::unique_ptr<ZapHandler> zap_;  // null without keys
  TurnedAwayLines turned_away_;
  const ZapHandler::Say say_ = [this](const std::string& text) { turned_away_.say(text); };
  Monitor monitor_;
  Waker waker_{std::chrono::microseconds(50)};
  TransportCounters counters_;
  std::uint64_t keys_checked_ = 0;  // with this edition of the allow-list

  ConnectionTable table_{limits_};
  std::set<int> ended_early_;  // descriptors whose DISCONNECTED has overtaken their ACCEPTED
  TimePoint next_look_ = 0, last_drained_ = 0;
};

std::string Server::bind(const std::string& text) {
  if (!router_) throw TransportError("this transport is closed");
  Endpoint endpoint = split_endpoint(text);
  const std::string asked = endpoint.canonical();
  if (endpoint.host != "*") endpoint.host = require_address(endpoint.host);
  router_.set(ZMQ_IPV6, is_ipv6(endpoint.host));  // libzmq then lets [::] take IPv4 connections too
  const std::string port = std::to_string(endpoint.port);
  if (zmq_bind(router_.get(), endpoint.canonical().c_str()) == 0) return router_.last_endpoint();
  switch (zmq_errno()) {
    case EADDRINUSE:
      throw TransportError(coded("port-in-use", "cannot listen on " + asked + ": port " + port +
                                                " is already in use (another syncer?); choose another port, or 0 to have one chosen"));
    case EADDRNOTAVAIL:
    case ENODEV:
      throw TransportError("cannot listen on " + asked + ": " + endpoint.host +
                           " is not an address of this machine; use 127.0.0.1, one of its addresses, or *");
    case EACCES:
      throw TransportError("cannot listen on " + asked + ": no permission for port " + port +
                           "; choose one above 1023");
    default: throw TransportError("cannot listen on " + asked + ": " + error_text());
  }
}

void Server::poll(Seconds timeout, std::vector<TransportEvent>* events) {
  if (!router_) return;
  const TimePoint until = monotonic_now() + timeout;
  const std::size_t before = events->size();
  for (;;) {
    const TimePoint now = monotonic_now();
    table_.serve_deadlines(now);
    if (zap_) zap_->answer(say_);
    drain_monitor();
    const bool looking = now >= next_look_;
    if (looking) {
      next_look_ = monotonic_now() + kLookEvery;
      table_.look(events);
    }
    if (looking && zap_) check_keys();
    const bool drained = drain_router(events);
    if (drained) last_drained_ = now;
    if (looking && (drained || now >= last_drained_ + kGoneLimit)) counters_.endless += table_.cut_endless(drained);
    table_.report_gone(now, drained, events);
    turned_away_.take(events);
    if (events->size() > before || waker_.take() || now >= until) return;
    zmq_pollitem_t items[] = {{router_.get(), 0, ZMQ_POLLIN, 0},
                              {monitor_.get(), 0, ZMQ_POLLIN, 0},
                              {nullptr, waker_.fd(), ZMQ_POLLIN, 0},
                              {zap_ ? zap_->get() : nullptr, 0, ZMQ_POLLIN, 0}};
    if (!wait(items, zap_ ? 4 : 3, std::min({until, table_.next_deadline(), table_.empty() ? kNever : next_look_}))) return;
  }
}

void Server::drain_monitor() {
  while (const auto event = monitor_.next()) {
    if (event->event == ZMQ_EVENT_ACCEPTED) {
      on_disconnected(event->value);  // libzmq has used the descriptor again
      table_.on_accepted(event->value);
      shrink_send_buffer_within_host(event->value);
      if (ended_early_.erase(event->value) > 0) on_disconnected(event->value);
    }
    if (event->event == ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL) turned_away_.handshake_failed(event->value, zap_ != nullptr);
    if (event->event == ZMQ_EVENT_DISCONNECTED) {
      if (!table_.has(event->value)) ended_early_.insert(event->value);
      on_disconnected(event->value);
    }
  }
  table_.on_monitor_drained();
}

// libzmq reports ACCEPTED after it has handed the connection to another I/O thread, so the first frame can overtake the report.
void Server::await_acceptance(int fd) {
  drain_monitor();
  const TimePoint until = monotonic_now() + kAcceptanceLimit;
  while (table_.unreported(fd) && monotonic_now() < until) {
    zmq_pollitem_t item{monitor_.get(), 0, ZMQ_POLLIN, 0};
    wait(&item, 1, until);
    drain_monitor();
  }
}

void Server::on_disconnected(int fd) {
  if (const auto address = table_.on_disconnected(fd)) turned_away_.connection_ended(*address);
}

void Server::check_key(const std::string& routing_id, Peer& peer) {
  const std::string* ids = zap_->allowed(say_).ids_of(peer.key);
  if (ids) {
    peer.admitted_as = *ids;
  } else if (!peer.ignored) {
    table_.hang_up(routing_id, peer, "its key has been taken off the allow-list");
  }
}

// Of those who are here already, when the allow-list has changed.
void Server::check_keys() {
  const std::uint64_t edition = zap_->allowed(say_).edition();
  if (std::exchange(keys_checked_, edition) == edition) return;
  for (auto& [routing_id, peer] : table_.peers()) check_key(routing_id, peer);
}

// Reads what has arrived; true if there was nothing more, false if the share of one poll was used up.
bool Server::drain_router(std::vector<TransportEvent>* events) {
  Received received;
  const std::uint64_t enough = counters_.bytes_in + kBytesPerPoll;
  for (std::size_t i = 0; i < kFramesPerPoll && counters_.bytes_in < enough; ++i) {
    if (!receive(router_.get(), true, received)) return true;
    on_message(received, events);
  }
  return false;
}

void Server::on_message(const Received& received, std::vector<TransportEvent>* events) {
  const auto found = table_.peers().find(received.routing_id);
  const bool known = found != table_.peers().end();
  const int fd = !known && received.header ? received.header->source_fd() : -1;
  if (!known) await_acceptance(fd);
  Peer& peer = known ? found->second : table_.introduce(received.routing_id, fd);
  if (!known && zap_ && received.header) {
    peer.key = received.header->user_id();
    check_key(received.routing_id, peer);
  }
  table_.on_message(peer, (received.header ? received.header->bytes().size() : 0) + received.payload_bytes().size());
  if (peer.ignored) return;
  std::string why;
  const auto header = open_received(received, limits_, &why);
  if (!header) {
    ++counters_.malformed;
    if (peer.announced) events->emplace_back(PeerGone{peer.id, "malformed frame: " + why});
    table_.hang_up(received.routing_id, peer);
    return;
  }
  peer.announced = true;
  const auto payload = received.payload_bytes();
  ++counters_.frames_in;
  counters_.bytes_in += received.header->bytes().size() + payload.size();
  events->emplace_back(InFrame{peer.id, Channel::kControl, *header, payload, received.payload, peer.admitted_as});
}

bool Server::send(PeerId peer_id, OutFrame frame) {
  auto* const found = table_.find(peer_id);
  if (!router_ || !found) return false;
  auto& [routing_id, peer] = *found;
  if (const auto unsent = peer.outstanding->load(std::memory_order_acquire); unsent > limits_.max_unsent_bytes) {
    ++counters_.unread;
    table_.hang_up(routing_id, peer, unread_text(unsent, limits_));
    return false;
  }
  const bool sent = send_frame(router_.get(), routing_id, std::move(frame), peer.outstanding, &counters_);
  if (!sent) table_.on_send_failed(routing_id, peer);
  return sent;
}

void Server::close() {
  if (!router_) return;
  monitor_.stop();
  router_.close(limits_.linger_s);
  if (zap_) zap_->close();  // after the router: nobody connects unasked
  context_.terminate();
}

class ZmqServer : public ServerTransport {
 public:
  ZmqServer(const TransportLimits& limits, const std::optional<ServerKeys>& keys)
      : server_(std::make_unique<Server>(limits, keys)) {}
  ~ZmqServer() override { close(); }
  std::string bind(const std::string& endpoint) override { return server_->bind(endpoint); }
  void poll(Seconds timeout, std::vector<TransportEvent>* events) override { server_->poll(timeout, events); }
  bool send(PeerId peer, OutFrame frame) override { return server_->send(peer, std::move(frame)); }
  void cut(PeerId peer, const std::string&) override { server_->cut(peer); }
  bool is_local(PeerId peer) const override { return server_->is_local(peer); }
  void set_max_peers(std::uint32_t most) override { server_->set_max_peers(most); }
  void wake() override { server_->wake(); }
  void close() override {
    if (!server_.in_child()) server_->close();
  }
  TransportCounters counters() const override { return server_->counters(); }

 private:
  ForkSafe<Server> server_;
};

}  // namespace

std::unique_ptr<ServerTransport> make_zmq_server(const TransportLimits& limits, const std::optional<ServerKeys>& keys) {
  return std::make_unique<ZmqServer>(limits, keys);
}

}  // namespace diloco
