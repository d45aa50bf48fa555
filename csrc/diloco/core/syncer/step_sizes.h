// The tokens of the steps that a run has seen, and whether a further count is believable beside them. docs/reference/faults.md lists the
// cases. It is a value, and calls nothing in the core.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/base/settings.h"

namespace diloco::syncer_core {

// Follows the steps of one session for as long as each is larger than the last.
class RisingSteps {
 public:
  static constexpr std::uint64_t kTelling = 16;

  void add(std::uint64_t tokens) {
    steady_ = steady_ || tokens <= last_;
    last_ = tokens;
    ++steps_;
  }
  bool steady() const { return steady_; }
  std::uint64_t rises() const { return steady_ ? 0 : steps_; }

 private:
  std::uint64_t last_ = 0, steps_ = 0;
  bool steady_ = false;
};

class StepSizes {
 public:
  // Why a step of so many tokens is not believed, or "". Only an `invited` site is held to the size of the steps so far.
  std::string doubt(std::uint64_t tokens, const Settings& settings, bool invited) const;
  // Why a count that has risen at every step is taken for a running total, or "".
  std::string doubt_rise(std::uint64_t tokens, const Settings& settings, const RisingSteps& own) const;
  void believe(std::uint64_t tokens, const RisingSteps& own = {});
  // Whether so many tokens at once would be out of proportion to both the steps and the budget.
  bool is_leap(std::uint64_t tokens, const Settings& settings) const;

 private:
  std::uint64_t largest_ = 0;
  std::uint64_t largest_steady_ = 0;  // No running total is among these.
};

}  // namespace diloco::syncer_core
