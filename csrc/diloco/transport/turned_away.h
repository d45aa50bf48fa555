// Whom a server could not let in because of keys, told in words. Anybody can be turned away as often as he likes: one line a
// second, and the number of the others. Private to the ZeroMQ transport.
#pragma once

#include <string>
#include <vector>

#include "diloco/transport/transport.h"

namespace diloco::zmq_detail {

class TurnedAwayLines {
 public:
  void say(const std::string& text);
  // libzmq says of which connection a handshake has failed by reporting its end next.
  void handshake_failed(int error, bool with_keys);
  void connection_ended(const std::string& address);  // "": it was over before anybody could look
  void take(std::vector<TransportEvent>* events);
  std::uint64_t count() const { return count_; }

 private:
  std::string failed_;  // why, of the connection whose end is reported next
  std::vector<TurnedAway> lines_;
  TimePoint next_ = 0;
  std::uint64_t count_ = 0, unsaid_ = 0;
};

}  // namespace diloco::zmq_detail
