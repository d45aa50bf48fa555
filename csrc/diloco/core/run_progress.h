// How far a run is. Its tokens fall when work is lost.
#pragma once

#include <algorithm>
#include <cstdint>
#include <limits>

#include "diloco/fragment/schedule.h"

namespace diloco {

struct RunProgress {
  std::uint64_t tokens = 0;  // of all learners, in all their incarnations
  Clock clock = 0;           // the largest of a learner

  // The counts come from peers, so the sum stops at its largest value and does not wrap.
  void add(std::uint64_t more) { tokens += std::min(more, std::numeric_limits<std::uint64_t>::max() - tokens); }
  void raise_to(const RunProgress& other) {
    tokens = std::max(tokens, other.tokens);
    clock = std::max(clock, other.clock);
  }
  // A learner is told the run's count minus its own, in two's complement. That is negative if much of its own work was dropped.
  std::uint64_t beyond(std::uint64_t own) const { return std::min<std::uint64_t>(tokens, std::numeric_limits<std::int64_t>::max()) - own; }
  static RunProgress of(std::uint64_t own, std::uint64_t beyond_own) {
    if (static_cast<std::int64_t>(beyond_own) < 0) return {own - std::min(own, -beyond_own)};
    RunProgress sum{own};
    sum.add(beyond_own);
    return sum;
  }
  // A budget of 0 is none.
  bool reached(std::uint64_t max_tokens) const { return max_tokens > 0 && tokens >= max_tokens; }
};

}  // namespace diloco
