// How far a learner has trained and how fast it steps, by its own reports. It owns these counters, and calls nothing in the core.
#pragma once

#include <algorithm>
#include <cstdint>

#include "diloco/quorum/ema.h"
#include "diloco/quorum/quorum.h"
#include "diloco/wire/messages.h"

namespace diloco::syncer_core {

class StepPace {
 public:
  StepPace() = default;
  StepPace(const Hello& hello, TimePoint now) : clock_(hello.clock), steps_(hello.steps), tokens_(hello.tokens), last_step_(now) {}

  // The counters never go back. A learner's first step is not timed, since it includes the wait for the weights.
  void on_step(const Step& step, TimePoint now) {
    if (step.steps > steps_) {
      if (const Seconds took = now - last_step_; steps_ > 0 && took > 0.0) {
        step_s_.add(took / static_cast<double>(step.steps - steps_));
        if (step.tokens >= tokens_) tokens_per_s_.add(static_cast<double>(step.tokens - tokens_) / took);
      }
      steps_ = step.steps;
      last_step_ = now;
    }
    tokens_ = std::max(tokens_, step.tokens);
    clock_ = std::max(clock_, step.clock);
  }

  Clock clock() const { return clock_; }
  std::uint64_t steps() const { return steps_; }
  std::uint64_t tokens() const { return tokens_; }
  TimePoint last_step() const { return last_step_; }
  Seconds step_s(Seconds if_unknown = 0.0) const { return step_s_.value_or(if_unknown); }
  double tokens_per_s() const { return tokens_per_s_.value_or(0.0); }
  TimePoint stalls_at() const { return last_step_ + stall_after_s(step_s()); }

 private:
  Clock clock_ = 0;
  std::uint64_t steps_ = 0, tokens_ = 0;
  TimePoint last_step_ = 0.0;
  Ema step_s_{0.3}, tokens_per_s_{0.2};
};

}  // namespace diloco::syncer_core
