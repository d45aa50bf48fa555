// What the ZeroMQ server knows of connections and of the peers behind them. libzmq tells descriptors, which it uses again, and
// routing ids, which it makes up; connection_table.h finds out what belongs together.
#pragma once

#include <fcntl.h>
#include <sys/stat.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "diloco/transport/zmq_common.h"

namespace diloco::zmq_detail {

// Tells sockets on one descriptor apart, also one whose peer has reset it.
struct SocketId {
  std::uint32_t major = 0, minor = 0;
  std::uint64_t number = 0;  // 0: not open
  bool open() const { return number != 0; }
  bool operator==(const SocketId&) const = default;
};

// Descriptors here are libzmq's: by now one may be closed, or belong to anything that another thread has opened, and the
// question is harmless. fstat() asks the same, but ThreadSanitizer takes it for a use of what that thread has there.
inline SocketId socket_of(int fd) {
  struct statx info {};
  if (::statx(fd, "", AT_EMPTY_PATH, STATX_INO, &info) != 0) return {};
  return {info.stx_dev_major, info.stx_dev_minor, info.stx_ino};
}

// A ROUTER's own routing ids are a zero byte and a counter: of two on one descriptor the higher is the newer.
inline std::optional<std::uint32_t> serial_of(const std::string& routing_id) {
  if (routing_id.size() != 5 || routing_id[0] != '\0') return std::nullopt;
  std::uint32_t serial = 0;
  for (std::size_t i = 1; i < 5; ++i) serial = serial << 8 | static_cast<unsigned char>(routing_id[i]);
  return serial;
}

// Of two routing ids on one descriptor. One that a peer has chosen itself, which no learner does, gives way.
inline bool is_older(const std::string& a, const std::string& b) {
  const auto x = serial_of(a), y = serial_of(b);
  return !x || (y && static_cast<std::int32_t>(*x - *y) < 0);
}

// A TCP connection that libzmq has accepted, known by its descriptor until libzmq says it is closed.
struct Connection {
  SocketId socket;
  std::string address;  // of the other end, "" if that cannot be told
  TimePoint accepted_at = 0;
  std::string routing_id;  // of its peer, "" before the first frame
  bool doubtful = false;   // that frame may still have been of the connection that had the descriptor before
  bool shut = false;
  bool excess = false;     // accepted above max_peers
  std::optional<std::uint64_t> read;  // bytes libzmq had read when last looked at
  std::uint64_t read_before = 0;      // the same when last a message had come of them
  std::uint64_t heard_since = 0;      // bytes of messages that came after that look, and may have been read before it or later
};

// A connection that libzmq has reported the end of. It does so before it hands over the last frames and closes the
// descriptor, so only once it is seen closed are those frames there to be read.
struct Ended {
  SocketId socket;
  std::string routing_id;  // "" if that cannot be told: a frame of one not heard yet may still come
  bool closed = false;
};

struct Peer {
  PeerId id = 0;
  int fd = -1;  // -1: its connection has ended, or cannot be told
  bool announced = false;  // has delivered a valid frame
  bool spoke = false;      // has delivered something since its connection was last looked at
  std::uint64_t heard = 0;  // bytes of its messages since then
  bool ignored = false;    // cut: nothing it sends counts
  bool ended = false;
  std::string why;
  TimePoint ended_at = 0;
  std::string key, admitted_as;  // "" without keys
  std::shared_ptr<Outstanding> outstanding = std::make_shared<Outstanding>(0);
};

struct Cut {
  int fd = -1;
  std::shared_ptr<Outstanding> outstanding;
  TimePoint at = 0;  // at the latest; brought forward when everything is out
  bool settling = false;
};

}  // namespace diloco::zmq_detail
