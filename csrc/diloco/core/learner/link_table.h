// The connection to each shard of the syncer, and the messages that several components send on it. It reads the ModelPlan.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/core/bulk_link.h"
#include "diloco/core/learner/model_plan.h"
#include "diloco/core/liveness.h"

namespace diloco::learner_core {

// The connection to one shard of the syncer, over all sessions.
struct ShardLink {
  enum class State { kDown, kConnecting, kGreeting, kLaning, kUp };
  std::uint32_t shard = 0;
  State state = State::kDown;
  TimePoint retry_at = 0.0;             // when kDown
  TimePoint attempt_deadline = 0.0;     // when neither down nor up
  TimePoint away_since = 0.0;           // when not up
  unsigned failures = 0, refusals = 0;  // in a row
  std::string trouble;                  // why it is not up
  bool told_away = false, told_stale = false;
  bool ever_joined = false;
  std::uint64_t reconnects = 0;
  std::uint64_t heard_at_step = 0, back_at_step = 0;  // of the last frame, and of the last one that ended an outage
  std::uint64_t in_step_at = 0;                       // the step of the last adoption that left it level with the run
  std::uint64_t merged_to = 0;                        // in all of the shard's fragments

  SessionId session = 0;        // 0: not WELCOMEd since the last loss
  std::uint32_t fragments = 0;  // of the last WELCOME's plan; a syncer without state may have fewer than are known here
  SessionId script_told_in = 0;
  TimeSpent told_spent;  // in this session
  std::uint64_t lane_token = 0;
  std::uint16_t lanes = 1;  // of the last WELCOME
  std::uint16_t lanes_up = 0;
  bool let_go = false;                          // FINISH_ACK has come
  std::optional<std::string> settled;           // and the one that ends a stay: why work is not merged; "" if all is
  std::uint64_t epoch = 0;                      // of this shard, the highest seen
  std::uint64_t session_epoch = 0;              // of the last WELCOME
  std::map<std::string, std::string> settings;  // the same, if there are several shards
  ShardCard card;                               // the same
  TimePoint card_at = 0.0;
  std::string rule_state;  // the last one that the shard has sent, for its next incarnation
  Liveness liveness;       // of the control connection
  Heartbeat last_beat;     // It was sent at `beat_at`, and the last STEP at `step_at`.
  TimePoint beat_at = 0.0, step_at = 0.0;
  LaneWatch lane_watch;
  BulkLink bulk;
  std::vector<Adopted> unreported;                 // of the shard's fragments
  std::map<std::string, std::uint64_t> discarded;  // of them: reason -> tokens

  bool up() const { return state == State::kUp; }
  bool down() const { return state == State::kDown; }
  bool welcomed() const { return up() || state == State::kLaning; }
};

class LinkTable : InLearnerContext {
 public:
  LinkTable(LearnerContext& context, const ModelPlan& model) : InLearnerContext(context), model_(model), links_(options().shards) {
    for (std::uint32_t shard = 0; shard < links_.size(); ++shard) links_[shard].shard = shard;
  }

  ShardLink& at(std::uint32_t shard) { return links_.at(shard); }
  ShardLink& front() { return links_.front(); }
  std::size_t size() const { return links_.size(); }
  auto begin() { return links_.begin(); }
  auto end() { return links_.end(); }
  ShardLink& of(FragmentId p);
  bool owns(const ShardLink& link, FragmentId p) const;
  bool serves(const ShardLink& link, FragmentId p) const;
  std::string name_of(const ShardLink& link) const;
  // `header` with the fields that all frames on this link have.
  Header addressed(const ShardLink& link, Header header = {}) const;
  void send(ShardLink& link, Channel channel, const Header& header, std::string body = {});
  void report(ShardLink& link);
  void announce_credit(ShardLink& link, bool version_ended);
  void say_finish(ShardLink& link);

 private:
  const ModelPlan& model_;
  std::vector<ShardLink> links_;  // by shard
};

}  // namespace diloco::learner_core
