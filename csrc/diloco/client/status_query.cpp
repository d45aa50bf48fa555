#include "diloco/client/status_query.h"

#include <random>

#include <fmt/format.h>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/client/monitor_line.h"

namespace diloco {

std::string query_status(const std::string& endpoint, Seconds timeout, const KeyFiles& keys) {
  const TimePoint deadline = monotonic_now() + timeout;
  MonitorLine line(endpoint, deadline, keys);
  line.send(Header{.type = MessageType::kStatus});
  if (const auto reply = line.next({MessageType::kStatusReply}, deadline)) {
    return {reinterpret_cast<const char*>(reply->payload.data()), reply->payload.size()};
  }
  throw TransportError(fmt::format("no answer within {:g} s from {}; is a diloco syncer listening there?", timeout,
                                   line.endpoint()));
}

std::string give_order(const std::string& endpoint, Ctl order, Seconds timeout, const KeyFiles& keys) {
  if (order.id.empty()) {
    std::random_device random;
    order.id = fmt::format("{:08x}{:08x}", random(), random());
  }
  const TimePoint deadline = monotonic_now() + timeout;
  MonitorLine line(endpoint, deadline, keys);
  line.send(Header{.type = MessageType::kCtl}, encode(order));
  const auto answer = line.next({MessageType::kCtlReply, MessageType::kReject}, deadline);
  if (!answer) {
    throw TransportError(fmt::format("no answer within {:g} s from {}: the order may have been carried out; give it again with "
                                     "id {}, which does nothing twice", timeout, line.endpoint(), order.id));
  }
  std::string why;
  if (answer->header.type == MessageType::kReject) {
    const auto reject = decode_reject(answer->payload, &why);
    throw ConfigError(reject ? reject->text : why);
  }
  const auto reply = decode_ctl_reply(answer->payload, &why);
  if (!reply) throw TransportError(why);
  if (!reply->done) throw ConfigError(reply->text);
  return reply->text;
}

}  // namespace diloco
