// Delivers a learner's metrics to shard 0. It needs no session, so it also works after the learner has left.
#pragma once

#include <string>

#include "diloco/transport/keys.h"
#include "diloco/wire/figure_messages.h"

namespace diloco {

// It blocks, and returns why some metrics were left out, or "". After a TransportError the same report may be sent again.
std::string send_metrics(const std::string& endpoint, Incarnation learner, const FigureReport& report, Seconds timeout,
                         const KeyFiles& keys);

}  // namespace diloco
