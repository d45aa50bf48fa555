#include "diloco/client/monitor_line.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>
#include <variant>

#include "diloco/base/codes.h"
#include "diloco/base/errors.h"

namespace diloco {
namespace {

std::unique_ptr<ClientTransport> client(const std::string& endpoint, const KeyFiles& keys) {
  TransportLimits limits;
  limits.linger_s = 0.0;
  return make_zmq_client(endpoint, limits, read_client_keys(keys));
}

[[noreturn]] void throw_lost(const std::string& endpoint, const Disconnected& down) {
  if (down.refused) throw TransportError(coded(down.code, down.why));
  throw TransportError(fmt::format("no syncer answers at {}: {}; is its launch, or diloco-syncer, running there?", endpoint,
                                   down.why.empty() ? "connection lost" : down.why));
}

}  // namespace

MonitorLine::MonitorLine(const std::string& endpoint, TimePoint deadline, const KeyFiles& keys)
    : endpoint_(parse_endpoint(endpoint)), keys_(keys), patience_s_(deadline - monotonic_now()) {
  connect(deadline);
  unused_since_ = monotonic_now();
}

void MonitorLine::connect(TimePoint deadline) {
  if (transport_) transport_->close();
  transport_ = client(endpoint_, keys_);
  transport_->connect(Channel::kControl);
  const TimePoint start = monotonic_now();
  while (monotonic_now() < deadline) {
    wait(deadline);
    for (; at_ < events_.size(); ++at_) {
      if (std::holds_alternative<Connected>(events_[at_])) return;
      if (const auto* down = std::get_if<Disconnected>(&events_[at_])) throw_lost(endpoint_, *down);
    }
  }
  throw TransportError(fmt::format("no answer within {:.3g} s from {}; is a diloco syncer listening there?",
                                   std::max(0.0, deadline - start), endpoint_));
}

MonitorLine::~MonitorLine() { transport_->close(); }

// A syncer cuts a connection whose first frame is late, as it is while the caller reads from another shard.
void MonitorLine::send(OutFrame frame) {
  constexpr Seconds kFreshS = 1.0;
  const auto since = std::exchange(unused_since_, std::nullopt);
  if (since && monotonic_now() > *since + kFreshS) connect(monotonic_now() + patience_s_);
  static_cast<void>(transport_->send(Channel::kControl, std::move(frame)));
}

// Leaves events_ with what is new.
void MonitorLine::wait(TimePoint deadline) {
  events_.clear();
  at_ = 0;
  transport_->poll(std::max(0.0, deadline - monotonic_now()), &events_);
}

std::optional<InFrame> MonitorLine::next(std::initializer_list<MessageType> types, TimePoint deadline) {
  for (;;) {
    while (at_ < events_.size()) {
      TransportEvent& event = events_[at_++];
      if (auto* frame = std::get_if<InFrame>(&event)) {
        if (std::find(types.begin(), types.end(), frame->header.type) != types.end()) return std::move(*frame);
      } else if (const auto* down = std::get_if<Disconnected>(&event)) {
        throw_lost(endpoint_, *down);
      }
    }
    if (monotonic_now() >= deadline) return std::nullopt;
    wait(deadline);
  }
}

}  // namespace diloco
