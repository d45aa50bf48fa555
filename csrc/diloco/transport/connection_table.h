// The TCP connections of the ZeroMQ server and the peers behind them. It owns what belongs together, ends connections, and says when a
// peer is gone. It reads no ZeroMQ socket: the server tells it what the monitor and the ROUTER have reported.
#pragma once

#include <map>
#include <set>
#include <unordered_map>

#include "diloco/transport/zmq_connection.h"

namespace diloco::zmq_detail {

// Messages of one peer that libzmq queues before TCP makes the peer wait. Nothing is dropped on this side of a ROUTER.
inline constexpr int kQueuedMessages = 16;
// PeerGone is reported after this long even if the frames of other peers never run dry.
inline constexpr Seconds kGoneLimit = 1.0;

class ConnectionTable {
 public:
  using Peers = std::unordered_map<std::string, Peer>;  // by routing id

  explicit ConnectionTable(const TransportLimits& limits) : limits_(limits) {}
  void set_max_peers(std::uint32_t most) { limits_.max_peers = most; }

  // What the monitor reports. on_disconnected() returns the address of a connection that was known.
  void on_accepted(int fd);
  std::optional<std::string> on_disconnected(int fd);
  void on_monitor_drained();
  bool has(int fd) const { return connections_.contains(fd); }
  bool unreported(int fd) const;  // a connection is open on this descriptor, and the monitor has not reported it yet

  // What the ROUTER delivers. The monitor must be drained before introduce().
  Peer& introduce(const std::string& routing_id, int fd);
  void on_message(Peer& peer, std::uint64_t bytes);

  Peers& peers() { return peers_; }
  Peers::value_type* find(PeerId id);  // null for a peer that is gone or ignored
  bool is_local(PeerId id) const;
  bool empty() const { return connections_.empty(); }

  // hang_up() ends a peer at once and reports it gone if `why` is given. cut() first lets the last frames reach it.
  void hang_up(const std::string& routing_id, Peer& peer, const std::string& why = {});
  void cut(PeerId id);
  void on_send_failed(const std::string& routing_id, Peer& peer);
  void report_gone(TimePoint now, bool drained, std::vector<TransportEvent>* events);

  // The bound on messages that never end: look() before the ROUTER is read, cut_endless() after. That returns how many it cut.
  std::uint64_t largest_message(bool announced) const;
  void look(std::vector<TransportEvent>* events);  // reports Arriving
  std::size_t cut_endless(bool drained);

  void serve_deadlines(TimePoint now);
  TimePoint next_deadline() const;

 private:
  void mark_ended(const std::string& routing_id, Peer& peer, const std::string& why);
  void disown(const std::string& routing_id, Peer& peer, Connection& connection);
  void shut(int fd);

  TransportLimits limits_;
  std::unordered_map<int, Connection> connections_;      // by descriptor
  std::set<int> silent_;                                 // descriptors that have not sent a frame
  std::map<int, Ended> just_ended_;                      // descriptors whose connection ended, until its last frame has been read
  std::vector<int> crowded_;                             // descriptors accepted above max_peers
  Peers peers_;                                          // by routing id
  std::unordered_map<PeerId, std::string> routing_ids_;  // of peers not ignored
  std::set<std::string> ended_;                          // routing ids of peers to report gone
  std::vector<Cut> cuts_;
  std::vector<PeerGone> cut_off_;  // hung up on, and not told yet
  PeerId next_peer_ = 1;
};

}  // namespace diloco::zmq_detail
