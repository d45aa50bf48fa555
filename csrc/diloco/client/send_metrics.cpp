#include "diloco/client/send_metrics.h"

#include <fmt/format.h>

#include "diloco/base/errors.h"
#include "diloco/client/monitor_line.h"

namespace diloco {

std::string send_metrics(const std::string& endpoint, Incarnation learner, const FigureReport& report, Seconds timeout,
                         const KeyFiles& keys) {
  const TimePoint deadline = monotonic_now() + timeout;
  MonitorLine line(endpoint, deadline, keys);
  line.send(Header{.type = MessageType::kFigures, .incarnation = learner}, encode(report));
  const auto answer = line.next({MessageType::kCtlReply}, deadline);
  if (!answer) throw TransportError(fmt::format("no answer within {:g} s from {}", timeout, line.endpoint()));
  std::string why;
  const auto reply = decode_ctl_reply(answer->payload, &why);
  if (!reply || !reply->done) throw TransportError(reply ? reply->text : why);
  return reply->text;
}

}  // namespace diloco
