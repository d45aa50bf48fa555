// What limits a run now. The dashboard and `diloco status --watch` both show this sentence.
#pragma once

#include <string>

#include "diloco/watch/run_state.h"

namespace diloco::watch {

struct Limit {
  // "shards", "ended", "waiting", "round", "lockstep", "merge", "link", "latency", "learner" or "compute"
  std::string cause;
  std::string sentence;
};

Limit what_limits(const RunState& run);

}  // namespace diloco::watch
