// What only tests do with a virtual cluster: act as its operator or as a training script, and look inside its nodes.
#pragma once

#include "diloco/sim/cluster.h"

namespace diloco::sim {

// Any frame of an operator, who is peer 0, and what the shard answers at once.
std::vector<OutFrame> ask_syncer(Cluster& cluster, const OutFrame& frame, std::uint32_t shard = 0);
CtlReply give_order(Cluster& cluster, const Ctl& order, std::uint32_t shard = 0);  // `diloco ctl`

// Adds tensors to the learner's model. Returns false while the learner waits at a boundary.
bool grow_learner(Cluster& cluster, std::size_t learner, const std::vector<TensorSpec>& tensors);
// It delivers the rest of its work, and leaves. `stays`: as in FinishEvent.
void finish_learner(Cluster& cluster, std::size_t learner, Seconds within_s, bool stays = false);
// After let_linger() it stays connected when it has finished, and resume_learner() lets it make further steps.
void let_linger(Cluster& cluster, std::size_t learner);
void resume_learner(Cluster& cluster, std::size_t learner);

const std::vector<LearnerCut>& learner_cuts(const Cluster& cluster);  // in order of time
const Tensors& learner_anchors(const Cluster& cluster, std::size_t learner);
bool syncer_stopped(const Cluster& cluster, std::uint32_t shard = 0);

}  // namespace diloco::sim
