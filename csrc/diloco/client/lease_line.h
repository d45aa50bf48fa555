// A learner's connection for leases, which carries one request at a time. It blocks, and belongs to one thread at a time. Every method
// throws TransportError if the connection ends.
#pragma once

#include <optional>
#include <string>

#include "diloco/client/monitor_line.h"
#include "diloco/wire/lease_messages.h"

namespace diloco {

class LeaseLine {
 public:
  LeaseLine(const std::string& endpoint, Seconds patience_s, const KeyFiles& keys, Incarnation learner);

  void ask(const Lease& request);
  // It is nullopt if none came within `wait_s`. It throws TransportError if the learner has no session.
  std::optional<LeaseGrant> reply(Seconds wait_s);

 private:
  MonitorLine line_;
  Incarnation learner_;
};

}  // namespace diloco
