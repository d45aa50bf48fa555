#include "diloco/bench/fleet.h"

#include <fmt/format.h>

#include <algorithm>
#include <chrono>
#include <future>
#include <memory>
#include <nlohmann/json.hpp>
#include <vector>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/base/log_line.h"
#include "diloco/bench/side_by_side.h"
#include "diloco/bench/synthetic_store.h"
#include "diloco/learner/learner.h"

namespace diloco::bench {
namespace {

constexpr Seconds kFlushS = 5.0;
constexpr std::uint64_t kTokensPerStep = 1000;

class LightLearner {
 public:
  LightLearner(const FleetOptions& options, unsigned number, const std::shared_ptr<const NoiseTable>& noise)
      : id_(fmt::format("light-{:03}", number)),
        step_s_(options.step_s * (1.0 + options.spread * number / std::max(1u, options.of - 1))),
        phase_(static_cast<double>(number) / options.of) {
    LearnerOptions mine;
    mine.syncer = options.syncer;
    mine.learner_id = id_;
    mine.ledger_dir = options.ledger_dir;
    mine.keys = options.keys;
    mine.log = [id = id_](LogLevel level, const std::string& text) {
      if (level >= LogLevel::kWarning) write_stderr(log_line(level_name(level), id, text));
    };
    const std::uint64_t numel = options.parameters / options.tensors;
    learner_ = std::make_unique<Learner>(
        mine, std::make_shared<SyntheticStore>(options.tensors, numel, noise, 7 * number));
  }

  void join(Seconds within) {
    if (learner_->join(within)) return;
    throw TransportError(fmt::format("{} could not join the run within {:g} s; is a syncer listening, and is the machine "
                                     "too busy?", id_, within));
  }

  // Steps of equal length, out of phase with the other learners. One that is late makes up for it, as long as it is not a
  // whole step behind.
  void train(std::shared_future<void> end) {
    using Clock = std::chrono::steady_clock;
    const auto step = std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(step_s_));
    auto next = Clock::now() + std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(phase_ * step_s_));
    while (end.wait_until(next) == std::future_status::timeout) {
      const TimePoint before = monotonic_now();
      const BoundaryResult result = learner_->boundary({kTokensPerStep});
      longest_boundary_s_ = std::max(longest_boundary_s_, monotonic_now() - before);
      if (result.adopted > 0) note_adoptions();
      next = std::max(next + step, Clock::now());
    }
  }

  void close() { learner_->close(kFlushS); }

  nlohmann::json report() const {
    const LearnerStats stats = learner_->stats();
    return {{"id", id_}, {"step_s", step_s_}, {"steps", stats.steps}, {"tokens", stats.tokens},
            {"merged", stats.tokens_merged}, {"longest_boundary_s", longest_boundary_s_}, {"adopted", adopted_}};
  }

 private:
  void note_adoptions() {
    const double now = wall_time();
    const std::vector<Version> versions = learner_->stats().versions;
    seen_.resize(versions.size());
    for (std::size_t p = 0; p < versions.size(); ++p) {
      if (versions[p] == seen_[p]) continue;
      seen_[p] = versions[p];
      adopted_.push_back(nlohmann::json::array({p, versions[p].epoch, versions[p].n, now}));
    }
  }

  const std::string id_;
  const Seconds step_s_;
  const double phase_;
  std::unique_ptr<Learner> learner_;
  std::vector<Version> seen_;
  nlohmann::json adopted_ = nlohmann::json::array();
  Seconds longest_boundary_s_ = 0.0;
};

void check(const FleetOptions& options) {
  const auto refuse = [](const std::string& text) { throw ConfigError(text); };
  if (options.learners < 1 || options.learners > FleetOptions::kMostLearners) {
    refuse(fmt::format("learners: expected 1 to {} in one process, got {}; start more processes", FleetOptions::kMostLearners,
                       options.learners));
  }
  if (options.first + options.learners > options.of) {
    refuse(fmt::format("learners {} to {} are not in a fleet of {}: raise `of`", options.first,
                       options.first + options.learners - 1, options.of));
  }
  if (options.tensors < 1 || options.parameters < options.tensors) {
    refuse(fmt::format("expected at least one parameter in each of at least one tensor, got {} in {}", options.parameters,
                       options.tensors));
  }
  if (!(options.step_s > 0.0) || !(options.spread >= 0.0)) {
    refuse(fmt::format("step_s: expected more than 0 and a spread of 0 or more, got {:g} and {:g}", options.step_s,
                       options.spread));
  }
}

}  // namespace

std::string run_fleet(const FleetOptions& options, Seconds join_s, const std::function<void()>& ready,
                      const std::function<void()>& wait_for_start, const std::function<void()>& wait_for_end) {
  check(options);
  const auto noise = std::make_shared<const NoiseTable>(2 * (options.parameters / options.tensors));
  std::vector<std::unique_ptr<LightLearner>> learners;
  for (unsigned i = 0; i < options.learners; ++i) {
    learners.push_back(std::make_unique<LightLearner>(options, options.first + i, noise));
  }
  side_by_side(options.learners, [&](unsigned i) { learners[i]->join(join_s); });
  ready();
  wait_for_start();
  // The learners wait on it between their steps, so no one sleeps through the end of the run.
  const std::shared_future<void> end = std::async(std::launch::async, wait_for_end);
  side_by_side(options.learners, [&](unsigned i) {
    learners[i]->train(end);
    learners[i]->close();
  });

  nlohmann::json out = {{"learners", nlohmann::json::array()}};
  for (const auto& learner : learners) out["learners"].push_back(learner->report());
  return out.dump();
}

}  // namespace diloco::bench
