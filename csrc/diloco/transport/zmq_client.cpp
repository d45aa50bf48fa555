#include <algorithm>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/transport/endpoint.h"
#include "diloco/transport/greeting.h"
#include "diloco/transport/send_buffer.h"
#include "diloco/transport/tcp_bytes.h"
#include "diloco/transport/zmq_common.h"
#include "diloco/wire/messages.h"

namespace diloco {
namespace {

using namespace zmq_detail;

constexpr Seconds kConnectTimeout = 5.0;
constexpr Seconds kProbeLimit = 1.0;  // what the other side speaks, once a handshake has failed

struct Remote {
  std::string endpoint, address;
  std::uint16_t port = 0;
  std::string key = {};  // of a site that hosts the shard
};

// A client with this in place of its addresses opens no socket, and every attempt to connect fails at once.
constexpr const char* kNoSyncer = "none";

std::vector<Remote> remotes_of(const std::string& list) {
  if (list == kNoSyncer) return {{list, ""}};
  std::vector<Remote> remotes;
  for (const std::string& endpoint : parse_endpoints(list)) {
    const Endpoint split = split_endpoint(endpoint);
    remotes.push_back({endpoint, require_address(split.host), split.port});
  }
  return remotes;
}

// One connection: a DEALER that connects once and is thrown away when that ends.
struct Line {
  const Remote* remote = nullptr;
  Socket socket;
  Monitor monitor;
  TimePoint started = 0;
  std::optional<TimePoint> tcp;  // since when the TCP connection stands
  int fd = -1;                   // of that connection; libzmq's
  std::optional<std::uint64_t> read;  // bytes that libzmq had read of it at the last look
  TimePoint next_look = 0;
  bool connected = false;  // so does ZeroMQ's own handshake, and the owner knows
  bool ended = false;
  std::string why;
  std::string refusal;  // its code, if the keys do not fit
  std::unique_ptr<GreetingProbe> probe;  // looks why the handshake has failed; `ended` waits for it
  // A shard that another site hosts answers the first frame with kMoved. The frames are then sent again, to the host. The first
  // connection stays open, and the line ends with it, so the first site can always call a client away from a host.
  std::optional<std::vector<OutFrame>> unanswered = std::vector<OutFrame>();  // nullopt once a frame has come
  std::unique_ptr<const Remote> host;
  std::unique_ptr<Line> signpost;

  void end(const std::string& reason) {  // the first reason counts
    if (!std::exchange(ended, true)) why = reason;
  }
  bool has_read_more(TimePoint now) {
    if (now < next_look) return false;
    next_look = now + kLookEvery;
    const auto before = std::exchange(read, tcp_bytes_read(fd));
    return read > before;
  }
  void close(Seconds linger) {
    if (signpost) signpost->close(0);
    monitor.stop();
    socket.close(linger);
    *this = {};
  }
};

class Client {
 public:
  Client(const std::string& endpoint, const TransportLimits& limits, const std::optional<ClientKeys>& keys)
      : remotes_(remotes_of(endpoint)), limits_(limits), keys_(keys), lines_(remotes_.size() * kChannels) {}

  void connect(Channel channel);
  void disconnect(Channel channel) { line(channel).close(limits_.linger_s); }
  void poll(Seconds timeout, std::vector<TransportEvent>* events);
  bool send(Channel channel, OutFrame frame);
  void wake() { waker_.wake(); }
  void close();
  TransportCounters counters() const { return counters_; }

 private:
  // libzmq's own two limits, and a little: some failures (a name that no longer resolves) it does not report.
  Seconds connect_limit() const { return kConnectTimeout + limits_.first_frame_deadline_s + 0.5; }
  Line& line(Channel channel) { return lines_[static_cast<std::size_t>(channel)]; }
  void open(Line& fresh);
  void follow(Line& line, const std::string& place);
  void serve(Channel channel, TimePoint now, std::vector<TransportEvent>* events);
  void drain_monitor(Line& line, Channel channel, std::vector<TransportEvent>* events);
  void ask_why(Line& line);
  void explain(Line& line, const std::string& mechanism) const;
  bool drain_frames(Line& line, Channel channel, std::vector<TransportEvent>* events);

  const std::vector<Remote> remotes_;  // by shard
  const TransportLimits limits_;
  const std::optional<ClientKeys> keys_;
  Context context_{keys_ || remotes_.size() > 1 ? 4U : 1U};  // one thread keeps up with one plain connection
  std::vector<Line> lines_;  // by channel
  Waker waker_{std::chrono::microseconds(500)};  // longer than what remains of a step boundary in Python
  TransportCounters counters_;
  bool closed_ = false;
};

void Client::connect(Channel channel) {
  if (closed_) return;
  disconnect(channel);
  Line& fresh = line(channel);
  fresh.remote = &remotes_.at(shard_in(channel));
  fresh.started = monotonic_now();
  try {
    open(fresh);
  } catch (const TransportError& error) {
    fresh.end("cannot connect to " + fresh.remote->endpoint + ": " + error.what());
  }
}

void Client::open(Line& fresh) {
  if (fresh.remote->endpoint == kNoSyncer) throw TransportError("no syncer's address was given");
  fresh.socket = Socket(context_, ZMQ_DEALER);
  const std::uint64_t largest = std::max({max_payload_bytes(MessageType::kWelcome, limits_.chunk_bytes),
                                          max_payload_bytes(MessageType::kStatusReply, limits_.chunk_bytes),
                                          limits_.chunk_bytes});
  set_common_options(fresh.socket, largest, limits_.first_frame_deadline_s);
  // libzmq resolves the name at every attempt. With this option it would prefer IPv6 for a name that has both kinds of address.
  fresh.socket.set(ZMQ_IPV6, is_ipv6(fresh.remote->address));
  fresh.socket.set(ZMQ_CONNECT_TIMEOUT, static_cast<int>(kConnectTimeout * 1000));
  if (keys_) {
    fresh.socket.set_text(ZMQ_CURVE_SERVERKEY, fresh.host ? fresh.host->key : keys_->syncer);
    fresh.socket.set_text(ZMQ_CURVE_PUBLICKEY, keys_->own.open);
    fresh.socket.set_text(ZMQ_CURVE_SECRETKEY, keys_->own.secret);
  }
  // Nothing may reconnect behind our back: the socket is closed as soon as its connection ends. The documented ways to
  // say so, RECONNECT_IVL -1 and IMMEDIATE 1, make libzmq throw away frames that have arrived and not been read yet,
  // such as the REJECT before a cut; so the delay is 24 days instead.
  fresh.socket.set(ZMQ_RECONNECT_IVL, std::numeric_limits<int>::max());
  fresh.monitor = Monitor(context_, fresh.socket,
                          ZMQ_EVENT_CONNECTED | ZMQ_EVENT_CLOSED | ZMQ_EVENT_DISCONNECTED |
                              ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
                              ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH);
  if (zmq_connect(fresh.socket.get(), fresh.remote->endpoint.c_str()) != 0) throw TransportError(error_text());
}

// A host cannot send the client on to a third place.
void Client::follow(Line& line, const std::string& place) {
  const auto space = place.find(' ');
  if (line.signpost || !line.unanswered || !keys_ || space == std::string::npos || !is_key(place.substr(space + 1))) {
    return line.end("the shard of " + line.remote->endpoint + " is moving between two sites");
  }
  auto signpost = std::make_unique<Line>(std::exchange(line, {}));
  line.remote = signpost->remote;
  line.signpost = std::move(signpost);
  line.started = monotonic_now();
  try {
    Remote host = remotes_of(place.substr(0, space)).front();
    host.key = place.substr(space + 1);
    line.host = std::make_unique<const Remote>(std::move(host));
    line.remote = line.host.get();
    open(line);
  } catch (const std::exception& error) {
    return line.end("cannot connect to the site that hosts this shard: " + std::string(error.what()));
  }
  for (OutFrame& frame : *line.signpost->unanswered) send_frame(line.socket.get(), "", std::move(frame), nullptr, &counters_);
}

void Client::poll(Seconds timeout, std::vector<TransportEvent>* events) {
  const TimePoint until = monotonic_now() + timeout;
  const std::size_t before = events->size();
  for (;;) {
    const TimePoint now = monotonic_now();
    for (std::size_t i = 0; i < lines_.size(); ++i) serve(static_cast<Channel>(i), now, events);
    if (events->size() > before || waker_.take() || now >= until) return;

    std::vector<zmq_pollitem_t> items = {{nullptr, waker_.fd(), ZMQ_POLLIN, 0}};
    TimePoint next = until;
    for (const Line& line : lines_) {
      if (line.probe) {
        const short news = line.probe->asking() ? ZMQ_POLLOUT : ZMQ_POLLIN;
        items.push_back({nullptr, line.probe->fd(), news, 0});
        next = std::min(next, line.probe->deadline());
        continue;
      }
      if (!line.socket) continue;
      items.push_back({line.socket.get(), 0, ZMQ_POLLIN, 0});
      items.push_back({line.monitor.get(), 0, ZMQ_POLLIN, 0});
      if (line.signpost) items.push_back({line.signpost->monitor.get(), 0, ZMQ_POLLIN, 0});
      if (!line.connected) next = std::min(next, line.started + connect_limit());
    }
    if (!wait(items.data(), static_cast<int>(items.size()), next)) return;
  }
}

void Client::serve(Channel channel, TimePoint now, std::vector<TransportEvent>* events) {
  Line& one = line(channel);
  if (!one.socket && !one.ended) return;
  if (one.probe) {
    if (!one.probe->done(now)) return;
    explain(one, one.probe->mechanism());
    one.probe.reset();
  }
  const std::size_t told = events->size();
  drain_monitor(one, channel, events);
  if (one.probe) return;
  // Frames that came before the end are delivered before the end is told.
  if (one.connected && !drain_frames(one, channel, events)) return;
  const bool watched = one.connected && !one.ended && channel_in(channel) != Channel::kControl;
  if (watched && one.has_read_more(now) && events->size() == told) events->emplace_back(Arriving{.channel = channel});
  if (!one.connected && now >= one.started + connect_limit()) one.end("no answer from " + one.remote->endpoint);
  if (one.signpost) {
    drain_monitor(*one.signpost, channel, events);
    if (one.signpost->ended) one.end("the first site no longer names " + one.remote->endpoint + " as the host of this shard");
    one.refusal.clear();  // The host's allow-list may be a few seconds old.
  }
  if (!one.ended) return;
  events->emplace_back(Disconnected{channel, one.why, !one.refusal.empty(), one.refusal});
  one.close(0);
}

void Client::drain_monitor(Line& line, Channel channel, std::vector<TransportEvent>* events) {
  while (const auto event = line.monitor.next()) {
    if (event->event == ZMQ_EVENT_CONNECTED) {
      line.tcp = monotonic_now();
      line.fd = event->value;
      shrink_send_buffer_within_host(line.fd);
    } else if (event->event == ZMQ_EVENT_HANDSHAKE_SUCCEEDED) {
      line.connected = true;
      if (!line.signpost) events->emplace_back(Connected{channel});
    } else if (event->event == ZMQ_EVENT_HANDSHAKE_FAILED_AUTH) {
      line.refusal = "key-not-admitted";
      line.end("the key " + (keys_ ? keys_->own.open : "") + " is not on the allow-list of the syncer at " + line.remote->endpoint +
               "; have its .public file added there");
    } else if (is_handshake_failure(event->event)) {
      if (!line.ended && !line.signpost) ask_why(line);
      line.end("the handshake with " + line.remote->endpoint + " failed: not a syncer, or one that is overloaded");
    } else if (event->event == ZMQ_EVENT_CLOSED && !line.tcp) {
      const bool quick = monotonic_now() < line.started + kConnectTimeout;
      line.end(quick ? "connection refused: nothing listens at " + line.remote->endpoint + ", or it cannot be reached"
                     : "no answer from " + line.remote->endpoint + " within 5 s");
    } else if (event->event == ZMQ_EVENT_DISCONNECTED) {
      line.end(line.connected ? "connection to " + line.remote->endpoint + " was closed by the other side or lost"
                              : line.remote->endpoint + " closed the connection during the handshake");
    }
  }
}

// libzmq does not tell a wrong key from a peer without keys, nor from no syncer at all. Keys are refused at once; what takes as
// long as a handshake may take is a syncer that is too busy.
void Client::ask_why(Line& line) {
  const TimePoint now = monotonic_now();
  if (!line.tcp || now >= *line.tcp + 0.9 * limits_.first_frame_deadline_s) return;
  const TimePoint deadline = std::min(now + kProbeLimit, line.started + connect_limit());
  line.probe = std::make_unique<GreetingProbe>(line.remote->address, line.remote->port, deadline);
  if (line.probe->fd() < 0) line.probe.reset();
}

void Client::explain(Line& line, const std::string& mechanism) const {
  const bool with_keys = mechanism == "CURVE";
  if (!with_keys && !(keys_ && mechanism == "NULL")) return;
  line.refusal = keys_ ? "other-run" : "key-not-admitted";
  if (!keys_) {
    line.why = "the syncer at " + line.remote->endpoint + " wants keys, and none were given here: expected key_file and syncer_key_file "
               "(DILOCO_KEY_FILE, DILOCO_SYNCER_KEY_FILE)";
  } else if (with_keys) {
    // A syncer hangs up on a wrong key without a word, so one handshake cannot tell that from a broken connection.
    line.why = "the handshake with the syncer at " + line.remote->endpoint + " failed. Either the connection broke, or " + keys_->syncer +
               " is the wrong server key; if this lasts, give that syncer's .public file as syncer_key_file";
  } else {
    line.why = "keys were given here, and the syncer at " + line.remote->endpoint + " uses none: start it with --key-file and "
               "--allow-list, or leave the keys out if the whole network is trusted";
  }
}

// True when nothing more has arrived.
bool Client::drain_frames(Line& line, Channel channel, std::vector<TransportEvent>* events) {
  Received received;
  const std::uint64_t enough = counters_.bytes_in + kBytesPerPoll;
  for (std::size_t i = 0; i < kFramesPerPoll && counters_.bytes_in < enough; ++i) {
    if (!receive(line.socket.get(), false, received)) return true;
    std::string why;
    const auto header = open_received(received, limits_, &why);
    if (!header) {
      ++counters_.malformed;
      line.ended = true;
      line.why = "malformed frame from " + line.remote->endpoint + ": " + why;
      return true;
    }
    const auto payload = received.payload_bytes();
    ++counters_.frames_in;
    counters_.bytes_in += received.header->bytes().size() + payload.size();
    const auto reject = header->type == MessageType::kReject ? decode_reject(payload, &why) : std::nullopt;
    if (reject && reject->code == kMoved) {
      follow(line, reject->text);
      return true;
    }
    line.unanswered.reset();
    events->emplace_back(InFrame{0, channel, *header, payload, received.payload});
  }
  return false;
}

bool Client::send(Channel channel, OutFrame frame) {
  Line& one = line(channel);
  if (one.ended || !(one.connected || one.signpost)) return false;
  if (frame.slice.buffer || !keys_) one.unanswered.reset();  // Only a session sends tensors.
  if (one.unanswered && !one.signpost) one.unanswered->push_back(frame);
  return send_frame(one.socket.get(), "", std::move(frame), nullptr, &counters_);
}

void Client::close() {
  if (closed_) return;
  closed_ = true;
  for (std::size_t i = 0; i < lines_.size(); ++i) disconnect(static_cast<Channel>(i));
  context_.terminate();
}

class ZmqClient : public ClientTransport {
 public:
  ZmqClient(const std::string& endpoint, const TransportLimits& limits, const std::optional<ClientKeys>& keys)
      : client_(std::make_unique<Client>(endpoint, limits, keys)) {}
  ~ZmqClient() override { close(); }
  void connect(Channel channel) override { client_->connect(channel); }
  void disconnect(Channel channel) override { client_->disconnect(channel); }
  void poll(Seconds timeout, std::vector<TransportEvent>* events) override { client_->poll(timeout, events); }
  bool send(Channel channel, OutFrame frame) override { return client_->send(channel, std::move(frame)); }
  void wake() override { client_->wake(); }
  void close() override {
    if (!client_.in_child()) client_->close();
  }
  TransportCounters counters() const override { return client_->counters(); }

 private:
  ForkSafe<Client> client_;
};

}  // namespace

std::unique_ptr<ClientTransport> make_zmq_client(const std::string& endpoint, const TransportLimits& limits,
                                                 const std::optional<ClientKeys>& keys) {
  return std::make_unique<ZmqClient>(endpoint, limits, keys);
}

}  // namespace diloco
