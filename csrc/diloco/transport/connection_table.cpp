#include "diloco/transport/connection_table.h"

#include <sys/socket.h>

#include <algorithm>
#include <utility>

#include "diloco/base/clock.h"
#include "diloco/base/descriptor.h"
#include "diloco/transport/endpoint.h"
#include "diloco/transport/tcp_bytes.h"

namespace diloco::zmq_detail {
namespace {

constexpr Seconds kCutGrace = 1.0;    // for the last frame to a peer being cut
constexpr Seconds kCutSettle = 0.02;  // libzmq releases a small frame just before it writes it to the kernel
constexpr Seconds kCutTick = 0.005;
constexpr std::uint64_t kFramingBytes = 1 << 16;  // greeting, ZMTP's headers and commands, libzmq's read buffer

}  // namespace

void ConnectionTable::on_accepted(int fd) {
  Connection connection;
  connection.socket = socket_of(fd);
  connection.address = address_of(fd);
  connection.accepted_at = monotonic_now();
  if (const auto before = just_ended_.find(fd); before != just_ended_.end()) before->second.closed = true;
  connection.excess = connections_.size() >= limits_.max_peers;
  if (connection.excess) crowded_.push_back(fd);
  connections_[fd] = std::move(connection);
  silent_.insert(fd);
}

std::optional<std::string> ConnectionTable::on_disconnected(int fd) {
  const auto found = connections_.find(fd);
  if (found == connections_.end()) return std::nullopt;
  const bool told = !found->second.doubtful && serial_of(found->second.routing_id);
  const auto before = just_ended_.find(fd);
  const bool told_before = before == just_ended_.end() || !before->second.routing_id.empty();
  just_ended_[fd] = {found->second.socket, told && told_before ? found->second.routing_id : "", false};
  silent_.erase(fd);
  std::erase_if(cuts_, [&](const Cut& cut) { return cut.fd == fd; });
  if (const auto peer = peers_.find(found->second.routing_id); peer != peers_.end()) {
    mark_ended(peer->first, peer->second, "connection closed by the peer");
  }
  return connections_.extract(found).mapped().address;
}

void ConnectionTable::on_monitor_drained() {
  // Only now: one whose end has not been reported by here was open when its socket was looked at.
  for (const int fd : std::exchange(crowded_, {})) {
    const auto found = connections_.find(fd);
    if (found != connections_.end() && found->second.excess) shut(fd);
  }
  for (auto& [fd, ended] : just_ended_) {
    const SocketId now = socket_of(fd);
    ended.closed = ended.closed || !now.open() || now != ended.socket;
  }
}

bool ConnectionTable::unreported(int fd) const {
  if (has(fd) || address_of(fd).empty()) return false;
  const auto ended = just_ended_.find(fd);
  return ended == just_ended_.end() || ended->second.socket != socket_of(fd);
}

// First frame under this routing id: finds the connection it came by. libzmq tells descriptors only, and reuses them;
// ACCEPTED comes before any frame of a connection, so the monitor is read first.
Peer& ConnectionTable::introduce(const std::string& routing_id, int fd) {
  Peer peer;
  peer.id = next_peer_++;
  const auto connection = connections_.find(fd);
  bool open = connection != connections_.end();
  if (open && !connection->second.routing_id.empty()) {
    const std::string& other = connection->second.routing_id;
    if (!connection->second.doubtful || is_older(routing_id, other)) {
      open = false;
    } else if (const auto stale = peers_.find(other); stale != peers_.end()) {
      mark_ended(other, stale->second, "connection closed by the peer");
    }
  }
  if (open) {
    peer.fd = fd;
    connection->second.routing_id = routing_id;
    const auto before = just_ended_.find(fd);
    connection->second.doubtful =
        before != just_ended_.end() && (before->second.routing_id.empty() || !is_older(before->second.routing_id, routing_id));
    silent_.erase(fd);
  } else {
    mark_ended(routing_id, peer, "connection closed by the peer");
  }
  routing_ids_[peer.id] = routing_id;
  return peers_[routing_id] = std::move(peer);
}

void ConnectionTable::on_message(Peer& peer, std::uint64_t bytes) {
  peer.spoke = true;
  peer.heard += bytes;
  if (const auto connection = connections_.find(peer.fd); connection != connections_.end()) {
    connection->second.doubtful = connection->second.doubtful && just_ended_.contains(peer.fd);
  }
}

ConnectionTable::Peers::value_type* ConnectionTable::find(PeerId id) {
  const auto routing_id = routing_ids_.find(id);
  return routing_id == routing_ids_.end() ? nullptr : &*peers_.find(routing_id->second);
}

void ConnectionTable::on_send_failed(const std::string& routing_id, Peer& peer) { mark_ended(routing_id, peer, "connection lost"); }

void ConnectionTable::mark_ended(const std::string& routing_id, Peer& peer, const std::string& why) {
  ended_.insert(routing_id);
  peer.fd = -1;
  if (peer.ended) return;
  peer.ended = true;
  peer.why = why;
  peer.ended_at = monotonic_now();
}

// libzmq hands over a connection's frames before it reports the end of it, so once nothing more can be read after the
// report, the peer's last frame has been seen.
void ConnectionTable::report_gone(TimePoint now, bool drained, std::vector<TransportEvent>* events) {
  if (drained) std::erase_if(just_ended_, [](const auto& entry) { return entry.second.closed; });
  for (auto it = ended_.begin(); it != ended_.end();) {
    const auto peer = peers_.find(*it);
    if (!drained && now < peer->second.ended_at + kGoneLimit) {
      ++it;
      continue;
    }
    if (peer->second.announced && !peer->second.ignored) {
      events->emplace_back(PeerGone{peer->second.id, peer->second.why});
    }
    routing_ids_.erase(peer->second.id);
    peers_.erase(peer);
    it = ended_.erase(it);
  }
  for (PeerGone& gone : std::exchange(cut_off_, {})) events->emplace_back(std::move(gone));
}

// Ends a peer that broke the rules: at once, nothing is owed to it.
void ConnectionTable::hang_up(const std::string& routing_id, Peer& peer, const std::string& why) {
  if (peer.announced && !why.empty()) cut_off_.push_back({peer.id, why});
  peer.ignored = true;
  routing_ids_.erase(peer.id);
  const auto connection = connections_.find(peer.fd);
  if (connection == connections_.end()) return;
  if (connection->second.doubtful)
    disown(routing_id, peer, connection->second);
  else
    shut(peer.fd);
}

// Perhaps it was somebody else's frame. Leaves the connection to prove itself.
void ConnectionTable::disown(const std::string& routing_id, Peer& peer, Connection& connection) {
  connection.routing_id.clear();
  silent_.insert(peer.fd);
  mark_ended(routing_id, peer, "");
}

// The most one message of a peer may have. HELLO is the first of its connection.
std::uint64_t ConnectionTable::largest_message(bool announced) const {
  std::uint64_t later = limits_.chunk_bytes;
  for (const MessageType type : {MessageType::kBegin, MessageType::kLane}) later = std::max(later, max_payload_bytes(type, later));
  return announced ? later : std::max(later, max_payload_bytes(MessageType::kHello, limits_.chunk_bytes));
}

// libzmq hands a message over when its last part is there, and bounds the size of a part, not their number. So the
// kernel is asked what has been read of a connection without a message coming of it: first that, then the messages are
// taken, and with them all that was whole by then.
void ConnectionTable::look(std::vector<TransportEvent>* events) {
  for (auto& [fd, connection] : connections_) {
    const bool same = !connection.shut && connection.socket.open() && socket_of(fd) == connection.socket;
    const auto before = std::exchange(connection.read, same ? tcp_bytes_read(fd) : std::nullopt);
    const auto found = peers_.find(connection.routing_id);
    if (found == peers_.end()) continue;
    Peer& peer = found->second;
    if (peer.heard == 0 && connection.read > before && peer.announced && !peer.ignored) events->emplace_back(Arriving{.peer = peer.id});
    peer.heard = 0;
  }
}

// Where the messages never run dry, as many whole ones as libzmq queues may still be waiting.
std::size_t ConnectionTable::cut_endless(bool drained) {
  const std::uint64_t waiting = drained ? 0 : kQueuedMessages;
  std::vector<int> endless;
  for (auto& [fd, connection] : connections_) {
    if (!connection.read) continue;
    const auto peer = peers_.find(connection.routing_id);
    const bool known = peer != peers_.end();
    if (known && std::exchange(peer->second.spoke, false)) {
      connection.read_before = *connection.read;
      connection.heard_since = peer->second.heard;
    }
    const std::uint64_t largest = largest_message(known && peer->second.announced) + kHeaderBytes;
    const std::uint64_t limit = largest * (waiting + 1) + kFramingBytes;
    if (*connection.read > connection.read_before + connection.heard_since + limit) endless.push_back(fd);
  }
  for (const int fd : endless) {
    const Connection& connection = connections_.at(fd);
    if (const auto peer = peers_.find(connection.routing_id); peer != peers_.end() && !peer->second.ignored) {
      const std::uint64_t bytes = *connection.read - connection.read_before;
      if (peer->second.announced) {
        cut_off_.push_back({peer->second.id, "a message that does not end: " + std::to_string(bytes) + " bytes so far, at most " +
                                                 std::to_string(largest_message(true)) + " are allowed"});
      }
      peer->second.ignored = true;
      routing_ids_.erase(peer->second.id);
    }
    shut(fd);
  }
  return endless.size();
}

void ConnectionTable::cut(PeerId id) {
  const auto routing_id = routing_ids_.find(id);
  if (routing_id == routing_ids_.end()) return;
  Peer& peer = peers_.at(routing_id->second);
  peer.ignored = true;
  if (const auto connection = connections_.find(peer.fd); connection != connections_.end()) {
    if (connection->second.doubtful)
      disown(routing_id->second, peer, connection->second);
    else
      cuts_.push_back({peer.fd, peer.outstanding, monotonic_now() + kCutGrace, false});
  }
  routing_ids_.erase(routing_id);
}

// Asked of a duplicate, as in shut(): the descriptor may be somebody else's by now.
bool ConnectionTable::is_local(PeerId id) const {
  const auto routing_id = routing_ids_.find(id);
  if (routing_id == routing_ids_.end()) return false;
  const auto connection = connections_.find(peers_.at(routing_id->second).fd);
  if (connection == connections_.end() || connection->second.doubtful || !connection->second.socket.open()) return false;
  const Descriptor own(::fcntl(connection->first, F_DUPFD_CLOEXEC, 0));
  return own.get() >= 0 && socket_of(own.get()) == connection->second.socket && is_loopback_address(address_of(own.get()));
}

void ConnectionTable::serve_deadlines(TimePoint now) {
  std::vector<int> due;
  for (Cut& cut : cuts_) {
    if (!cut.settling && cut.outstanding->load(std::memory_order_acquire) == 0) {
      cut.settling = true;
      cut.at = std::min(cut.at, now + kCutSettle);
    }
    if (now >= cut.at) due.push_back(cut.fd);
  }
  for (const int fd : silent_) {
    if (now >= connections_[fd].accepted_at + limits_.first_frame_deadline_s) due.push_back(fd);
  }
  for (const int fd : due) shut(fd);
}

TimePoint ConnectionTable::next_deadline() const {
  TimePoint next = cuts_.empty() ? kNever : monotonic_now() + kCutTick;
  for (const int fd : silent_) {
    const Connection& connection = connections_.at(fd);
    if (!connection.shut) next = std::min(next, connection.accepted_at + limits_.first_frame_deadline_s);
  }
  return next;
}

// A ROUTER cannot close one peer by a supported call. Shutting the descriptor down makes libzmq see the end of it. A
// descriptor that has been closed and reused meanwhile is left alone; a duplicate of it stays what it was when checked.
void ConnectionTable::shut(int fd) {
  std::erase_if(cuts_, [&](const Cut& cut) { return cut.fd == fd; });
  const auto found = connections_.find(fd);
  if (found == connections_.end() || found->second.shut) return;
  found->second.shut = true;
  const Descriptor own(::fcntl(fd, F_DUPFD_CLOEXEC, 0));
  const int same = own.get() >= 0 ? own.get() : fd;  // no descriptor to spare
  if (found->second.socket.open() && socket_of(same) == found->second.socket) ::shutdown(same, SHUT_RDWR);
}

}  // namespace diloco::zmq_detail
