// Manages the connections: handshakes, heartbeats and reconnecting. It owns the last WELCOME, and calls no component.
#pragma once

#include <string>

#include "diloco/core/learner/component.h"

namespace diloco::learner_core {

class Connections : LearnerComponent {
 public:
  explicit Connections(const LearnerComponent& base) : LearnerComponent(base) {}

  void on_channel_up(ShardLink& link, Channel channel);
  void on_channel_down(ShardLink& link, const ChannelDown& down);
  void on_welcome(ShardLink& link, const Header& header, Bytes payload);
  void on_heartbeat(ShardLink& link, const Header& header, const Heartbeat& heartbeat);
  void on_grow(const Grow& grow);
  void keep_up(ShardLink& link);
  bool give_up();
  void greet_again(ShardLink& link);
  void lose(ShardLink& link, const std::string& why, bool at_once);
  void broken(ShardLink& link, MessageType type, const std::string& text);
  void refuse(Reject reject);
  const std::string& welcome() const { return welcome_body_; }
  void on_script(const ScriptReported& reported);
  void on_optimizer(const OptimizerReported& optimizer);
  void on_batches(std::uint64_t digest);
  void stop_early();

 private:
  void say_hello(ShardLink& link);
  std::string welcome_difference(const ShardLink& link, const Welcome& welcome, const Settings& theirs) const;
  void say_versions(const ShardLink& link, const Welcome& welcome);
  Heartbeat heartbeat_for(const ShardLink& link) const;
  bool steps_suffice(const ShardLink& link, Heartbeat next) const;
  void beat(ShardLink& link);
  void beat_now();
  void drop(ShardLink& link);
  void leave();

  std::string welcome_body_;  // of the last one
  std::optional<FixedTensors> fixed_of_run_;
  bool said_untrained_ = false;
};

}  // namespace diloco::learner_core
