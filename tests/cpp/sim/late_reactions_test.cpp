// Learners on devices, and islands, answer and adopt some steps later than one process on a CPU.
#include <algorithm>
#include <deque>
#include <map>
#include <tuple>

#include "sim/clusters.h"

namespace diloco::sim {
namespace {

// The virtual cluster has no islands. To the syncer, they look like learners that report each adoption so many steps later.
void delay_adoptions(ClusterOptions& options, std::size_t steps) {
  options.hooks.tamper = [steps, held = std::map<Incarnation, std::deque<std::vector<Adopted>>>()](
                             bool to_syncer, std::uint32_t, Header& header, std::string& body) mutable {
    if (!to_syncer || header.type != MessageType::kStep) return;
    Step step = decode_step(std::as_bytes(std::span(body)), nullptr).value_or(Step{});
    auto& queue = held.try_emplace(header.incarnation, steps).first->second;
    queue.push_back(step.adopted);
    step.adopted = queue.front();
    queue.pop_front();
    body = encode(step);
  };
}

// The parameters are the further steps until an adoption, sync_every, and the second learner's step time.
class LateReactions : public ::testing::TestWithParam<std::tuple<std::size_t, std::uint32_t, Seconds>> {};

TEST_P(LateReactions, DoNotMakeLearnersTakeTurnsAfterAPause) {
  const auto [steps, sync_every, step_s] = GetParam();
  for (int pause_s = 6; pause_s < 14; ++pause_s) {
    ClusterOptions options = cluster_of({1.0, step_s}, sync_every, 2);
    for (LearnerSpec& learner : options.learners) {
      learner.late_copies = true;
      learner.jitter = 0.05;
    }
    options.learners[1].pauses = {{20.0, 20.0 + pause_s}};
    options.settings.overlap_steps = 1;
    delay_adoptions(options, steps);
    Cluster cluster(options);
    cluster.run_until(200.0);
    const auto rounds_of = [&](std::size_t members) {
      return std::ranges::count_if(cluster.merges(),
                                   [&](const MergeRecord& one) { return one.at > 70.0 && one.members.size() == members; });
    };
    EXPECT_EQ(rounds_of(1), 0) << "after a pause of " << pause_s << " s";
    EXPECT_GE(rounds_of(2), 14) << "after a pause of " << pause_s << " s";
    if (steps == 0) expect_sound(cluster);  // The invariants do not see the delay.
  }
}

INSTANTIATE_TEST_SUITE_P(Delays, LateReactions,
                         ::testing::Combine(::testing::Values(0, 1, 3), ::testing::Values(2, 4, 16), ::testing::Values(1.0, 1.7)));

}  // namespace
}  // namespace diloco::sim
