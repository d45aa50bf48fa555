// One connection to a running syncer, of somebody who only asks: no HELLO, no session. Blocking; one thread.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "diloco/base/clock.h"
#include "diloco/transport/transport.h"

namespace diloco {

class MonitorLine {
 public:
  // Connects. Throws ConfigError for a malformed endpoint or key file, TransportError if the name does not resolve, nobody listens,
  // or the connection does not stand before `deadline`.
  MonitorLine(const std::string& endpoint, TimePoint deadline, const KeyFiles& keys = {});
  ~MonitorLine();
  MonitorLine(const MonitorLine&) = delete;

  void send(OutFrame frame);
  void send(const Header& header, std::string body = {}) { send(OutFrame{header, std::move(body), {}}); }
  // The next frame of one of these types, others are left out; nullopt once `deadline` has passed. TransportError if the
  // connection ends.
  std::optional<InFrame> next(std::initializer_list<MessageType> types, TimePoint deadline);
  const std::string& endpoint() const { return endpoint_; }  // canonical

 private:
  void connect(TimePoint deadline);
  void wait(TimePoint deadline);

  const std::string endpoint_;
  const KeyFiles keys_;
  const Seconds patience_s_;
  std::optional<TimePoint> unused_since_;
  std::unique_ptr<ClientTransport> transport_;
  std::vector<TransportEvent> events_;
  std::size_t at_ = 0;  // of the next event
};

}  // namespace diloco
