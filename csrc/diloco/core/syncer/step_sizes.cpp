#include "diloco/core/syncer/step_sizes.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::syncer_core {

namespace {

constexpr std::uint64_t kLargeBatch = 1 << 22, kBeyondAnyBatch = 1 << 26;
constexpr std::uint64_t kLeapFactor = 100, kRunningTotalFactor = 4;
constexpr std::uint64_t kTrialSteps = 4, kShortRunSteps = 100, kLongRunSteps = 10'000;

bool has_own_limit(const Settings& settings) {
  static const std::uint64_t unset = Settings().max_tokens_per_step;
  return settings.max_tokens_per_step != unset;
}

}  // namespace

std::string StepSizes::doubt(std::uint64_t tokens, const Settings& settings, bool invited) const {
  const std::uint64_t budget = settings.max_tokens;
  if (tokens > settings.max_tokens_per_step) return fmt::format("expected at most max_tokens_per_step = {}", settings.max_tokens_per_step);
  if (has_own_limit(settings) || (!invited && tokens <= kBeyondAnyBatch)) return {};
  if (largest_ == 0) {  // The learner may only be the first of several.
    const bool absurd = (tokens > kBeyondAnyBatch && tokens > budget / kLongRunSteps) || (tokens > kLargeBatch && tokens > budget);
    return budget > 0 && absurd ? fmt::format("expected a far smaller part of max_tokens = {}", budget) : "";
  }
  if (is_leap(tokens, settings)) {
    return fmt::format("expected at most {} times the run's largest step so far, which had {}", kLeapFactor, largest_);
  }
  return {};
}

std::string StepSizes::doubt_rise(std::uint64_t tokens, const Settings& settings, const RisingSteps& own) const {
  if (settings.max_tokens > 0 && !has_own_limit(settings) && own.rises() >= RisingSteps::kTelling && largest_steady_ > 0 &&
      tokens / kRunningTotalFactor > largest_steady_) {
    return fmt::format("expected about {} as from other learners, but its count rises at every step like a running total", largest_steady_);
  }
  return {};
}

void StepSizes::believe(std::uint64_t tokens, const RisingSteps& own) {
  largest_ = std::max(largest_, tokens);
  if (own.steady()) largest_steady_ = std::max(largest_steady_, tokens);
}

bool StepSizes::is_leap(std::uint64_t tokens, const Settings& settings) const {
  // A batch of a common size may follow steps that counted no real tokens, and a short trial has few such batches.
  const std::uint64_t fewest_steps = tokens > kLargeBatch ? kShortRunSteps : kTrialSteps;
  const bool matters = tokens > kBeyondAnyBatch || (settings.max_tokens > 0 && tokens > settings.max_tokens / fewest_steps);
  return matters && tokens / kLeapFactor > largest_;
}

}  // namespace diloco::syncer_core
