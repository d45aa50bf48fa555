#pragma once

#include <future>
#include <vector>

namespace diloco::bench {

// Runs body(0) ... body(count - 1), each on a thread of its own, and waits for all; what one of them throws is thrown again.
template <class F>
void side_by_side(unsigned count, const F& body) {
  std::vector<std::future<void>> runs;  // each waits for its thread when it is destroyed
  for (unsigned i = 0; i < count; ++i) runs.push_back(std::async(std::launch::async, [&body, i] { body(i); }));
  for (std::future<void>& run : runs) run.get();
}

}  // namespace diloco::bench
