#include "diloco/transport/turned_away.h"

#include <zmq.h>

#include <utility>

#include "diloco/base/clock.h"

namespace diloco::zmq_detail {

constexpr Seconds kEvery = 1.0;

void TurnedAwayLines::say(const std::string& text) {
  ++count_;
  const TimePoint now = monotonic_now();
  if (now < next_) {
    ++unsaid_;
    return;
  }
  next_ = now + kEvery;
  const std::uint64_t others = std::exchange(unsaid_, 0);
  lines_.push_back({text + (others > 0 ? " (and " + std::to_string(others) + " more since the last such line)" : "")});
}

void TurnedAwayLines::handshake_failed(int error, bool with_keys) {
  if (error == ZMQ_PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC) {
    failed_ = "it has the wrong public key for this syncer; give it this syncer's .public file";
  } else if (error == ZMQ_PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH) {
    failed_ = with_keys ? "it uses no keys, but this syncer requires them" : "it uses keys, but this syncer has none";
  }
}

void TurnedAwayLines::connection_ended(const std::string& address) {
  if (const std::string failed = std::exchange(failed_, {}); !failed.empty()) {
    say("rejected a connection" + (address.empty() ? "" : " from " + address) + ": " + failed);
  }
}

void TurnedAwayLines::take(std::vector<TransportEvent>* events) {
  for (TurnedAway& line : lines_) events->emplace_back(std::move(line));
  lines_.clear();
}

}  // namespace diloco::zmq_detail
