#include "diloco/forecast/wiring.h"

#include <memory>
#include <utility>

namespace diloco::forecast {
namespace {

constexpr double kShardBytesPerS = 1e9;  // that one shard encrypts or decrypts; the row transport_curve of docs/results/speed.md
constexpr Seconds kLoopbackS = 1e-4;
constexpr double kTripsToConnect = 4.0;  // for TCP, ZeroMQ's greeting and the keys

}  // namespace

Wiring::Wiring(Agenda& agenda, const StandIn& model, const RunSetup& setup, std::uint32_t shards)
    : agenda_(agenda), model_(model), setup_(setup), network_(agenda, model.settings().heartbeat_interval_s) {
  for (const SiteSetup& site : setup.sites)
    sites_.push_back({network_.add_link(site.up_bytes_per_s), network_.add_link(site.down_bytes_per_s)});
  while (shards_.size() < shards) shards_.push_back({network_.add_link(kShardBytesPerS), network_.add_link(kShardBytesPerS)});
}

Seconds Wiring::delay_s(std::size_t from_site, std::size_t to_site) const {
  return kLoopbackS + (from_site == to_site ? 0.0 : setup_.sites[from_site].delay_s + setup_.sites[to_site].delay_s);
}

// The stand-in's credit window may stand for more bytes than the real one, so a link of the stream's own limits it.
StreamId Wiring::add_stream(std::size_t from_site, std::size_t to_site, LinkId of_shard, Task progresses) {
  const Seconds delay = delay_s(from_site, to_site);
  std::vector<LinkId> route{of_shard};
  if (from_site != to_site) {
    route.insert(route.end(), {sites_[from_site].up, sites_[to_site].down, network_.add_link(model_.window_bytes() / (2.0 * delay))});
  }
  return network_.add_stream(std::move(route), delay, std::move(progresses));
}

void Wiring::connect(LearnerNode& learner, ShardNode& shard, Channel channel) {
  agenda_.after(2.0 * kTripsToConnect * delay_s(learner.site(), shard.site()), [this, &learner, &shard, channel] {
    if (!shard.runs()) return learner.feed(ChannelDown{channel, "connection refused", shard.index()});
    disconnect(learner, shard, channel);
    Connection& made = connections_.emplace_back(Connection{&learner, &shard, channel});
    const PeerId peer = open_[{&learner, &shard, channel}] = connections_.size();
    made.up = add_stream(learner.site(), shard.site(), shards_[shard.index()].down, [&made, peer] {
      if (made.is_open) made.shard->feed(BytesEvent{peer});
    });
    made.down = add_stream(shard.site(), learner.site(), shards_[shard.index()].up, [&made] {
      if (made.is_open) made.learner->feed(ChannelBytes{made.channel, made.shard->index()});
    });
    learner.feed(ChannelUp{channel, shard.index()});
  });
}

bool Wiring::close(PeerId peer) {
  Connection& one = connections_[peer - 1];
  if (!std::exchange(one.is_open, false)) return false;
  open_.erase({one.learner, one.shard, one.channel});
  network_.drop_messages(one.up);
  network_.drop_messages(one.down);
  return true;
}

void Wiring::disconnect(const LearnerNode& learner, const ShardNode& shard, Channel channel) {
  const auto found = open_.find({&learner, &shard, channel});
  if (found == open_.end()) return;
  const PeerId peer = found->second;
  close(peer);
  agenda_.after(0.0, [this, peer] { connections_[peer - 1].shard->feed(PeerGoneEvent{peer, "closed"}); });
}

// What the shard has sent on the control connection still arrives.
void Wiring::cut(PeerId peer) {
  const Connection& one = connections_[peer - 1];
  agenda_.after(delay_s(one.shard->site(), one.learner->site()), [this, &one, peer] {
    if (close(peer)) one.learner->feed(ChannelDown{one.channel, "closed", one.shard->index()});
  });
}

void Wiring::cut_all_of(const ShardNode& shard) {
  for (PeerId peer = 1; peer <= connections_.size(); ++peer) {
    if (connections_[peer - 1].shard == &shard && connections_[peer - 1].is_open) cut(peer);
  }
}

// Control messages are too small to load a link.
void Wiring::carry(const Connection& connection, StreamId stream, OutFrame& frame, Task arrives) {
  frame.header.payload_bytes = frame.payload().size();
  if (connection.channel == Channel::kControl) {
    return agenda_.after(delay_s(connection.learner->site(), connection.shard->site()), std::move(arrives));
  }
  const double bytes = model_.scale() * static_cast<double>(frame.slice.size) + static_cast<double>(kHeaderBytes + frame.body.size());
  network_.send(stream, bytes, std::move(arrives));
}

void Wiring::send_up(const LearnerNode& learner, const ShardNode& shard, Channel channel, OutFrame frame) {
  const auto found = open_.find({&learner, &shard, channel});
  if (found == open_.end()) return;
  const Connection& on = connections_[found->second - 1];
  const auto sent = std::make_shared<OutFrame>(std::move(frame));
  carry(on, on.up, *sent, [&on, peer = found->second, sent] {
    if (on.is_open) on.shard->feed(FrameEvent{peer, sent->header, sent->payload()});
  });
}

void Wiring::send_down(PeerId peer, OutFrame frame) {
  const Connection& on = connections_[peer - 1];
  if (!on.is_open) return;
  const auto sent = std::make_shared<OutFrame>(std::move(frame));
  carry(on, on.down, *sent, [&on, sent] {
    if (on.is_open) on.learner->feed(ChannelFrame{on.channel, sent->header, sent->payload(), on.shard->index()});
  });
}

void Wiring::copy(const ShardNode& shard, std::size_t to_site, Task done) {
  network_.send(add_stream(shard.site(), to_site, shards_[shard.index()].up, {}), shard.stored_bytes(), std::move(done));
}

}  // namespace diloco::forecast
