// The connections between the simulated learners and shards, and the links that they cross.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <tuple>
#include <vector>

#include "diloco/forecast/learner_node.h"
#include "diloco/forecast/network.h"
#include "diloco/forecast/shard_node.h"

namespace diloco::forecast {

class Wiring {
 public:
  Wiring(Agenda& agenda, const StandIn& model, const RunSetup& setup, std::uint32_t shards);

  void connect(LearnerNode& learner, ShardNode& shard, Channel channel);
  void disconnect(const LearnerNode& learner, const ShardNode& shard, Channel channel);
  void cut(PeerId peer);
  void cut_all_of(const ShardNode& shard);
  void send_up(const LearnerNode& learner, const ShardNode& shard, Channel channel, OutFrame frame);
  void send_down(PeerId peer, OutFrame frame);
  // Copies a shard's files from its site to another.
  void copy(const ShardNode& shard, std::size_t to_site, Task done);

  double bytes_sent(std::size_t site) { return network_.bytes_carried(sites_[site].up); }
  double bytes_received(std::size_t site) { return network_.bytes_carried(sites_[site].down); }

 private:
  struct Duplex {
    LinkId up = 0, down = 0;
  };
  struct Connection {
    LearnerNode* learner = nullptr;
    ShardNode* shard = nullptr;
    Channel channel = Channel::kControl;
    StreamId up = 0, down = 0;
    bool is_open = true;
  };
  using Ends = std::tuple<const LearnerNode*, const ShardNode*, Channel>;

  Seconds delay_s(std::size_t from_site, std::size_t to_site) const;
  StreamId add_stream(std::size_t from_site, std::size_t to_site, LinkId of_shard, Task progresses);
  void carry(const Connection& connection, StreamId stream, OutFrame& frame, Task arrives);
  bool close(PeerId peer);

  Agenda& agenda_;
  const StandIn& model_;
  const RunSetup& setup_;
  Network network_;
  std::vector<Duplex> sites_, shards_;
  std::deque<Connection> connections_;  // by PeerId, which counts from 1
  std::map<Ends, PeerId> open_;
};

}  // namespace diloco::forecast
