#include "diloco/lab/decoupled.h"

#include <algorithm>
#include <cmath>
#include <memory>
#include <utility>

#include <fmt/format.h>

#include "diloco/base/errors.h"
#include "diloco/sim/random.h"

namespace diloco::lab {

namespace {

constexpr std::uint64_t kTokens = 10000;  // of a step of a whole learner

// As many tensors as fragments, so that the plan has num_fragments of them, all alike.
Layout layout_of(const DecoupledRun& run) {
  Layout layout;
  for (std::uint32_t p = 0; p < run.settings.num_fragments; ++p) {
    layout.tensors.push_back({fmt::format("fragment.{:04}", p), {1}, Dtype::kF32, {}});
  }
  return layout;
}

// What its slices give a learner at a time that only goes forward.
class Slices {
 public:
  explicit Slices(const Timeline& life) : life_(life) {}
  std::uint64_t tokens(TimePoint at) {
    if (life_.spans.empty()) return kTokens;
    while (place_ + 1 < life_.spans.size() && life_.spans[place_].to_s < at) ++place_;
    const double share = static_cast<double>(life_.spans[place_].slices) / static_cast<double>(life_.slices);
    return std::max<std::uint64_t>(1, static_cast<std::uint64_t>(std::llround(share * kTokens)));
  }

 private:
  const Timeline& life_;
  std::size_t place_ = 0;
};

std::vector<sim::Pause> pauses_of(const Timeline& life) {
  std::vector<sim::Pause> pauses;
  for (const Span& span : life.spans) {
    if (span.doing == Doing::kTrains) continue;
    if (!pauses.empty() && pauses.back().to_s == span.from_s) pauses.back().to_s = span.to_s;
    else pauses.push_back({span.from_s, span.to_s});
  }
  return pauses;
}

// Share of the time in which at least one learner trains.
double uptime(const DecoupledRun& run) {
  std::vector<std::pair<TimePoint, int>> edges;
  for (const auto& learner : run.learners) {
    const auto add = [&](TimePoint from, TimePoint to) { edges.insert(edges.end(), {{from, 1}, {to, -1}}); };
    if (learner.life.spans.empty()) add(0.0, run.horizon_s);
    for (const Span& span : learner.life.spans) {
      if (span.doing == Doing::kTrains) add(span.from_s, span.to_s);
    }
  }
  std::sort(edges.begin(), edges.end());
  Seconds up = 0.0;
  TimePoint since = 0.0;
  int training = 0;
  for (const auto& [at, change] : edges) {
    if (training > 0) up += at - since;
    since = at;
    training += change;
  }
  return up / run.horizon_s;
}

sim::ClusterOptions cluster_options(const DecoupledRun& run) {
  sim::ClusterOptions options;
  options.settings = run.settings;
  options.layout = layout_of(run);
  options.seed = run.seed;
  options.light = true;
  options.keep_lines = false;
  for (std::size_t i = 0; i < run.learners.size(); ++i) {
    const DecoupledLearner& learner = run.learners[i];
    sim::LearnerSpec spec;
    spec.id = fmt::format("learner-{:03}", i);
    spec.step_s = learner.step_s;
    spec.jitter = learner.jitter;
    spec.pauses = pauses_of(learner.life);
    options.learners.push_back(std::move(spec));
  }
  return options;
}

// Advance of T_K between the first and the last opened round that was merged, over the fastest learner's steps.
double outer_progress(const std::vector<sim::MergeRecord>& merges, Seconds fastest_s, Seconds horizon_s) {
  if (merges.size() < 2) return 0.0;
  return static_cast<double>(merges.back().clock - merges.front().clock) * fastest_s / (horizon_s - merges.front().at);
}

}  // namespace

DecoupledResult run_decoupled(const DecoupledRun& run) {
  if (run.settings.min_quorum > run.learners.size()) {
    throw ConfigError(fmt::format("min_quorum must be from 1 to the number of learners, {}, got {}", run.learners.size(),
                                  run.settings.min_quorum));
  }
  DecoupledResult result;
  sim::ClusterOptions options = cluster_options(run);
  std::vector<Slices> slices;
  for (const auto& learner : run.learners) slices.emplace_back(learner.life);
  sim::Cluster* clock = nullptr;
  double processed = 0.0, worked = 0.0;  // The second counts a step by the time that it has taken, which jitters.
  std::vector<TimePoint> stepped_at(run.learners.size(), 0.0);
  options.training.step = [&](std::size_t i, sim::Tensors& local) {
    auto& tensor = local[processed == 0.0 ? 0 : static_cast<std::size_t>(processed) / kTokens % local.size()];
    tensor[0] += 1e-3f;  // so that what is sent differs from the last time
    const std::uint64_t tokens = slices[i].tokens(clock->now());
    processed += static_cast<double>(tokens);
    const double steps = (clock->now() - std::exchange(stepped_at[i], clock->now())) / run.learners[i].step_s;
    worked += static_cast<double>(tokens) * (steps > 1.0 + run.learners[i].jitter ? 1.0 : steps);  // A longer one has had a pause.
    return tokens;
  };
  sim::Cluster cluster(std::move(options));
  clock = &cluster;
  cluster.run_until(run.horizon_s);

  double whole = 0.0;  // tokens of learners that never stop
  Seconds fastest_s = 1e300;
  for (const auto& learner : run.learners) {
    whole += run.horizon_s / learner.step_s * kTokens;
    fastest_s = std::min(fastest_s, learner.step_s);
    result.failures += learner.life.failures;
  }
  double merged = 0.0, members = 0.0;
  for (const auto& merge : cluster.merges()) {
    members += static_cast<double>(merge.members.size());
    for (const auto& member : merge.members) merged += static_cast<double>(member.to - member.from);
  }
  result.goodput = worked / whole;
  result.merged_goodput = result.goodput * merged / run.settings.num_fragments / std::max(1.0, processed);
  result.uptime = uptime(run);
  result.outer_progress = outer_progress(cluster.merges(), fastest_s, run.horizon_s);
  result.core_events = cluster.events();
  result.merges = cluster.merges().size();
  result.members = members / std::max<double>(1.0, static_cast<double>(result.merges));
  for (const auto& one : cluster.check()) {
    if (result.violations.size() < 5) result.violations.push_back(one);
  }
  return result;
}

}  // namespace diloco::lab
