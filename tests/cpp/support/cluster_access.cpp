#include "support/cluster_access.h"

#include <utility>

#include "diloco/sim/cluster_impl.h"

namespace diloco::sim {

struct ClusterAccess {
  static Cluster::Impl& of(const Cluster& cluster) { return *cluster.impl_; }
};

std::vector<OutFrame> ask_syncer(Cluster& cluster, const OutFrame& frame, std::uint32_t shard) {
  auto& inside = ClusterAccess::of(cluster);
  inside.answers.clear();
  inside.feed_syncer(shard, FrameEvent{0, frame.header, frame.payload(), {}, true});
  return std::exchange(inside.answers, {});
}

CtlReply give_order(Cluster& cluster, const Ctl& order, std::uint32_t shard) {
  OutFrame frame;
  frame.header.type = MessageType::kCtl;
  frame.body = encode(order);
  const auto answers = ask_syncer(cluster, frame, shard);
  return answers.empty() ? CtlReply{false, "the syncer is dead"} : decode_ctl_reply(answers.front().payload(), nullptr).value();
}

bool grow_learner(Cluster& cluster, std::size_t learner, const std::vector<TensorSpec>& tensors) {
  auto& inside = ClusterAccess::of(cluster);
  auto& node = inside.nodes.at(learner);
  if (node.holding) return false;
  if (node.names.empty()) {
    for (const TensorSpec& tensor : cluster.options().layout.tensors) node.names.push_back(tensor.name);
  }
  for (const TensorSpec& tensor : tensors) {
    node.names.push_back(tensor.name);
    node.anchor.push_back(node.local.emplace_back(tensor.numel(), 0.0f));
  }
  inside.feed_learner(learner, Grow{tensors});
  return true;
}

void finish_learner(Cluster& cluster, std::size_t learner, Seconds within_s, bool stays) {
  auto& inside = ClusterAccess::of(cluster);
  auto& node = inside.nodes.at(learner);
  if (!node.core || node.finishing) return;
  node.finishing = true;
  inside.update_well(learner);
  if (std::exchange(node.copying, false)) inside.feed_learner(learner, CopiesDone{});
  inside.feed_learner(learner, FinishEvent{within_s, 0, stays});
  inside.finish_boundary(learner);
}

void let_linger(Cluster& cluster, std::size_t learner) { ClusterAccess::of(cluster).nodes.at(learner).lingers = true; }

void resume_learner(Cluster& cluster, std::size_t learner) {
  auto& inside = ClusterAccess::of(cluster);
  inside.nodes.at(learner).finishing = inside.nodes.at(learner).lingers = false;
  inside.push_step(learner);
}

const std::vector<LearnerCut>& learner_cuts(const Cluster& cluster) { return ClusterAccess::of(cluster).cuts; }
const Tensors& learner_anchors(const Cluster& cluster, std::size_t learner) { return ClusterAccess::of(cluster).nodes.at(learner).anchor; }
bool syncer_stopped(const Cluster& cluster, std::uint32_t shard) { return ClusterAccess::of(cluster).syncers.at(shard).stopped; }

}  // namespace diloco::sim
