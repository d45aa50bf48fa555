// Asks a ZeroMQ peer whether it speaks with keys or without, by the first bytes of a connection (ZMTP,
// https://rfc.zeromq.org/spec/37). For when a handshake has failed: libzmq then says no more than that. Private to the ZeroMQ
// transport.
#pragma once

#include <string>

#include "diloco/base/descriptor.h"
#include "diloco/base/types.h"

namespace diloco::zmq_detail {

class GreetingProbe {
 public:
  GreetingProbe(const std::string& address, std::uint16_t port, TimePoint deadline);  // numeric address; does not wait

  int fd() const { return fd_.get(); }
  bool asking() const { return !asked_; }  // waits until it may write; else until it may read
  TimePoint deadline() const { return deadline_; }
  bool done(TimePoint now);  // goes on without waiting
  // "NULL", "CURVE", ...; "" if no ZeroMQ peer has answered.
  const std::string& mechanism() const { return mechanism_; }

 private:
  Descriptor fd_;
  bool asked_ = false;
  const TimePoint deadline_;
  std::string received_, mechanism_;
};

}  // namespace diloco::zmq_detail
