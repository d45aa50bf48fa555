// The bulk connections of an island's rank to one shard of the syncer. They belong to the session of the rank's leader: they are made when
// that begins, and the loss of one ends it. The link appends what is to be done to its owner's actions, and calls nothing else.
#pragma once

#include <string>
#include <vector>

#include "diloco/core/bulk_link.h"
#include "diloco/core/liveness.h"
#include "diloco/core/part_core.h"

namespace diloco {

class PartLink {
 public:
  PartLink(std::uint32_t shard, const PartOptions& options, const Settings& settings, std::vector<LearnerAction>& actions)
      : shard_(shard), options_(options), settings_(settings), actions_(actions) {}

  bool up() const { return state_ == State::kUp; }
  BulkLink& bulk() { return bulk_; }

  // What the leader says of its session with this shard.
  void follow(const IslandOrders::Session& session, Incarnation incarnation, TimePoint now);
  // True if this was the last of the lanes. Then nothing of an earlier session is under way.
  bool on_channel_up(TimePoint now);
  void heard(Channel channel, TimePoint now);
  // False for a frame that is not for the owner.
  bool accept(const ChannelFrame& frame, TimePoint now);
  void lose(const std::string& why, TimePoint now, bool quietly = false);
  void keep_up(TimePoint now);
  TimePoint next_deadline() const;

  void send(const Header& header, std::string body = {});  // on the lane that it names
  // Sends what the credit allows, and returns the transfers that have left completely.
  std::vector<Outbox::Finished> pump();

 private:
  enum class State { kDown, kConnecting, kUp };
  Header addressed(Header header) const;
  void emit(OutFrame frame);
  void drop();

  std::uint32_t shard_;
  const PartOptions& options_;
  const Settings& settings_;
  std::vector<LearnerAction>& actions_;
  State state_ = State::kDown;
  SessionId session_ = 0;
  std::uint64_t lane_token_ = 0;  // to bind with; 0: nothing to bind
  Incarnation incarnation_ = 0;
  std::uint16_t lanes_ = 1, lanes_up_ = 0;
  TimePoint retry_at_ = 0.0;
  unsigned failures_ = 0;
  Liveness liveness_;
  LaneWatch lane_watch_;
  BulkLink bulk_;
};

}  // namespace diloco
