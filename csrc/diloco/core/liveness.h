// Signs of life of a peer and of its connections, without a clock: the owner passes `now`.
#pragma once

#include <algorithm>
#include <cmath>
#include <cstdint>
#include <limits>
#include <optional>
#include <vector>

#include "diloco/base/types.h"

namespace diloco {

// How long to wait before a connection is tried again after so many failures: doubling, with jitter by `random`, and never
// longer than a recovering syncer gathers holders.
inline Seconds back_off_s(unsigned failures, std::uint64_t random) {
  constexpr Seconds kFirstS = 0.1, kLastS = 2.0;
  const double jitter = static_cast<double>(random % 1024) / 1024.0;
  return std::min(kLastS, kFirstS * std::pow(2.0, std::min(failures, 10u))) * (0.5 + 0.5 * jitter);
}

class Liveness {
 public:
  // `first`: how long the first sign may take; the way there and back, and what we have just sent, are in it.
  void start(TimePoint now, Seconds interval, Seconds timeout, Seconds first) {
    heard_ = said_ = now;
    interval_ = interval;
    timeout_ = timeout;
    limit_ = first;
    heard_once_ = false;
  }
  void start(TimePoint now, Seconds interval, Seconds timeout) { start(now, interval, timeout, timeout); }
  void heard(TimePoint now) {
    heard_ = now;
    limit_ = timeout_;
    heard_once_ = true;
  }
  void said(TimePoint now) { said_ = now; }
  bool silent(TimePoint now) const { return now >= heard_ + limit_; }
  bool must_speak(TimePoint now) const { return now >= said_ + interval_; }
  TimePoint deadline() const { return std::min(heard_ + limit_, said_ + interval_); }
  TimePoint last_heard() const { return heard_; }
  bool heard_once() const { return heard_once_; }

 private:
  TimePoint heard_ = 0.0;
  TimePoint said_ = 0.0;
  Seconds interval_ = 1.0;
  Seconds timeout_ = 5.0;
  Seconds limit_ = 5.0;
  bool heard_once_ = false;
};

// When something last came on each bulk connection of a peer. A proxy can drop one of them, in one direction, while the peer is heard
// on the others. Heartbeats wait behind chunks here, so any bytes count, also those of a frame that is not complete.
class LaneWatch {
 public:
  // Longer than the peer's own timeout: a loaded connection loses more packets than an idle one, and TCP then backs off.
  static Seconds limit_s(Seconds heartbeat_timeout_s) { return 2 * heartbeat_timeout_s; }

  void start(std::size_t lanes, TimePoint now) { heard_.assign(lanes, now); }
  // Without start(), a lane is watched from its first sign on.
  void heard(std::size_t lane, TimePoint now) {
    if (lane >= heard_.size()) heard_.resize(lane + 1, std::numeric_limits<TimePoint>::infinity());
    heard_[lane] = now;
  }
  // The owner asks at least whenever it sends a heartbeat, so this needs no deadline of its own.
  std::optional<std::size_t> silent(TimePoint now, Seconds heartbeat_timeout_s) const {
    for (std::size_t lane = 0; lane < heard_.size(); ++lane) {
      if (now >= heard_[lane] + limit_s(heartbeat_timeout_s)) return lane;
    }
    return std::nullopt;
  }
  // Whether the peer's watch needs heartbeats on the lanes now. They share a narrow link with the chunks, so there are four in a limit.
  // A long limit does not make them rarer than every eighth interval, because middle boxes forget an idle connection.
  bool take_turn(TimePoint now, Seconds heartbeat_interval_s, Seconds heartbeat_timeout_s) {
    if (now < turn_at_) return false;
    turn_at_ = now + std::min(limit_s(heartbeat_timeout_s) / 4, 8 * heartbeat_interval_s);
    return true;
  }

 private:
  std::vector<TimePoint> heard_;
  TimePoint turn_at_ = 0.0;
};

}  // namespace diloco
