// Learners that lease their data from shard 0. Each step reads one sample, and none if the lease has run out. As in diloco/_data/lease.py,
// one request is under way at a time, on a connection of its own.
#include <algorithm>

#include "diloco/sim/cluster_impl.h"
#include "diloco/wire/lease_messages.h"

namespace diloco::sim {
namespace {

constexpr std::size_t kLeaseSize = 6;

SpanEdges edges_of(const Positions& positions) {
  SpanEdges edges;
  for (std::size_t at = 0; at <= kPositions; ++at) {
    if ((at < kPositions && positions[at]) != (edges.size() % 2 == 1)) edges.push_back(at);
  }
  return edges;
}

Positions positions_of(const SpanEdges& edges) {
  Positions positions;
  for (const std::size_t edge : edges) positions ^= ~Positions() << edge;
  return positions;
}

bool loses_lease_message(const LearnerNode& node, bool up, std::uint64_t seed) {
  const bool by_chance = unit(draw(seed, Purpose::kFate, node.incarnation, node.steps, up)) < node.line.loss;
  return by_chance || node.cut_off || (up ? node.line.mute : node.line.deaf);
}

}  // namespace

void Cluster::Impl::read_sample(std::size_t i) {
  LearnerNode& node = nodes[i];
  LeaseRequest& lease = node.lease;
  if (const std::size_t next = lowest_of(lease.held); next < kPositions) {
    lease.held.reset(next);
    lease.read.set(next);
  }
  if (node.leasing || lease.held.count() > kLeaseSize / 2 || lease.read.count() > kPositions / 2) return;
  lease.want = kLeaseSize - lease.held.count();
  node.leasing = true;
  const bool lost = loses_lease_message(node, true, options.seed);
  call_at(now + node.link.delay_s, [this, i, lost, incarnation = node.incarnation, request = lease] {
    const auto reply = lost ? std::nullopt : ask_for_lease(incarnation, request);
    call_at(now + nodes[i].link.delay_s, [this, i, incarnation, reply] {
      if (nodes[i].incarnation == incarnation) take_lease(i, reply);
    });
  });
}

std::optional<LeaseGrant> Cluster::lease(std::size_t learner, const Lease& request) {
  const LearnerNode& node = impl_->nodes.at(learner);
  auto reply = node.cut_off ? std::nullopt : impl_->exchange_lease(node.incarnation, request);
  if (reply && reply->outcome == LeaseGrant::Outcome::kNotConnected) reply.reset();
  return reply;
}

std::optional<LeaseGrant> Cluster::Impl::exchange_lease(Incarnation incarnation, const Lease& body) {
  if (!syncers[0].core || syncers[0].frozen || syncers[0].stopped) return std::nullopt;
  Event event;
  event.kind = EventKind::kFrameUp;
  event.frame.body = encode(body);
  Header& header = event.frame.header;
  header.type = MessageType::kLease;
  header.incarnation = incarnation;
  count(event);
  answers.clear();
  feed_syncer(0, FrameEvent{0, header, event.frame.payload()});
  return decode_lease_grant(answers.empty() ? Bytes() : answers.front().payload(), nullptr);
}

std::optional<LeaseReply> Cluster::Impl::ask_for_lease(Incarnation incarnation, const LeaseRequest& request) {
  if (!syncers[0].core || syncers[0].frozen || syncers[0].stopped) return std::nullopt;
  const Lease body{
      "data", {options.leased_samples, "seed 0"}, 0.0, request.want, request.connected, edges_of(request.read), {}, edges_of(request.held)};
  const std::set<Incarnation> connected = invariants.shard(0).connected();
  const auto answer = exchange_lease(incarnation, body);
  std::optional<LeaseReply> reply;
  if (answer && answer->outcome == LeaseGrant::Outcome::kGranted) {
    reply = LeaseReply{positions_of(answer->read), positions_of(answer->granted), answer->connected, answer->waits};
  }
  invariants.shard(0).leased(incarnation, connected, request, reply);
  return reply;
}

void Cluster::Impl::take_lease(std::size_t i, const std::optional<LeaseReply>& reply) {
  LearnerNode& node = nodes[i];
  node.leasing = false;
  if (!reply || loses_lease_message(node, false, options.seed)) return;
  node.lease.read |= reply->read;
  node.lease.held = (node.lease.held | reply->granted) & ~node.lease.read;
  node.lease.connected = std::max(reply->waits ? node.lease.connected : 0, reply->connected);
}

}  // namespace diloco::sim
