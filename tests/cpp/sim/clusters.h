// Ready clusters for the tests of the virtual cluster.
#pragma once

#include <algorithm>
#include <string>
#include <utility>
#include <vector>

#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "diloco/sim/cluster.h"
#include "support/cluster_access.h"

namespace diloco::sim {

inline bool logged(const Cluster& cluster, const std::string& text) {
  return std::ranges::any_of(cluster.log_lines(), [&](const std::string& line) { return line.find(text) != std::string::npos; });
}

inline ClusterOptions cluster_of(const std::vector<Seconds>& step_times, std::uint32_t sync_every = 12,
                                 std::uint32_t fragments = 6) {
  ClusterOptions options;
  options.settings.sync_every = sync_every;
  options.settings.num_fragments = fragments;
  options.layout = small_layout();
  for (std::size_t i = 0; i < step_times.size(); ++i) {
    LearnerSpec spec;
    spec.id = "learner-" + std::to_string(i);
    spec.step_s = step_times[i];
    options.learners.push_back(spec);
  }
  return options;
}

// Six fragments of unequal size that are due every six steps. Every second learner registers its tensors in reverse order.
inline ClusterOptions short_run(std::uint32_t shards, std::size_t learners) {
  std::vector<Seconds> step_times;
  for (std::size_t i = 0; i < learners; ++i) step_times.push_back(1.0 + 0.1 * static_cast<double>(i));
  ClusterOptions options = cluster_of(step_times, 6, 6);
  options.shards = shards;
  options.layout = {};
  for (int i = 0; i < 6; ++i) options.layout.tensors.push_back({"layer." + std::to_string(i), {4 + i, 5}, Dtype::kF32, {}});
  for (std::size_t i = 1; i < learners; i += 2) std::ranges::reverse(options.learners[i].layout.emplace(options.layout).tensors);
  return options;
}

inline std::vector<FragmentId> fragments_of(const Plan& plan, std::uint32_t shard) {
  std::vector<FragmentId> out;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    if (plan.fragments[p].shard == shard) out.push_back(p);
  }
  return out;
}

inline std::size_t lines_with(const Cluster& cluster, const std::string& text) {
  return static_cast<std::size_t>(std::ranges::count_if(cluster.log_lines(), [&](const std::string& line) { return line.find(text) != std::string::npos; }));
}

// Why learners were rejected or gave up, as "learner-0: rejected: text".
inline std::vector<std::string> ends(const Cluster& cluster) {
  std::vector<std::string> found = cluster.log_lines();
  std::erase_if(found, [](const std::string& line) { return line.find(": rejected: ") == std::string::npos; });
  return found;
}

inline void expect_sound(const Cluster& cluster) {
  for (const auto& violation : cluster.check()) ADD_FAILURE() << violation;
}

// An empty name stands for all learners.
inline std::size_t merges_with(const Cluster& cluster, const std::string& learner, FragmentId fragment,
                               TimePoint since = 0.0) {
  std::size_t count = 0;
  for (const auto& merge : cluster.merges()) {
    if (merge.fragment != fragment || merge.at < since) continue;
    for (const auto& member : merge.members) count += learner.empty() || member.learner == learner;
  }
  return count;
}

// What the syncer's status says now.
inline nlohmann::json status(Cluster& cluster, std::uint32_t shard = 0) {
  return nlohmann::json::parse(cluster.syncer(shard)->status_json(cluster.now()));
}

}  // namespace diloco::sim
