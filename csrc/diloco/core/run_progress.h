// How far a run is. Both numbers only grow.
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
  // A budget of 0 is none.
  bool reached(std::uint64_t max_tokens) const { return max_tokens > 0 && tokens >= max_tokens; }
};

}  // namespace diloco
