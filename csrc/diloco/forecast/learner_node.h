// A launched learner in simulated time: its core, and a training loop that only takes time.
#pragma once

#include <cstdint>
#include <optional>

#include "diloco/core/learner_core.h"
#include "diloco/forecast/agenda.h"
#include "diloco/forecast/stand_in.h"

namespace diloco::forecast {

class LearnerNode {
 public:
  // What a learner needs of the run around it.
  class Peers {
   public:
    virtual ~Peers() = default;
    virtual void connect(LearnerNode& learner, std::uint32_t shard, Channel channel) = 0;
    virtual void disconnect(LearnerNode& learner, std::uint32_t shard, Channel channel) = 0;
    virtual void send(LearnerNode& learner, SendOn& frame) = 0;
    virtual void has_begun(LearnerNode& learner) = 0;
    virtual void catches_up() = 0;
    virtual Seconds longest_wait_s() const = 0;  // for a transfer
    virtual bool is_complete(std::uint64_t run_steps) const = 0;
  };

  LearnerNode(Agenda& agenda, StandIn& model, Peers& peers, const RunSetup& setup, std::size_t site, std::size_t index);

  void start(std::uint32_t shards);
  void feed(const LearnerEvent& event);

  std::size_t site() const { return site_; }
  std::size_t index() const { return index_; }
  bool has_started() const { return core_.has_value(); }
  std::uint64_t steps() const { return steps_; }
  double exact_steps() const;  // with the part of the present step that is done
  double kept_steps() const { return exact_steps() - dropped_steps_; }
  bool is_finishing() const { return is_finishing_; }
  bool has_left() const { return state_ == State::kClosed; }

 private:
  enum class State { kJoining, kStepping, kHolding, kClosed };

  bool handle(const LearnerEvent& event);  // Returns whether it has staged anything.
  void begin_step();
  void end_step();
  void leave_boundary();
  void leave();

  Agenda& agenda_;
  StandIn& model_;
  Peers& peers_;
  const RunSetup& setup_;
  std::size_t site_, index_;
  std::optional<LearnerCore> core_;
  Deadline tick_;
  State state_ = State::kJoining;
  bool is_copying_ = false, is_finishing_ = false;
  Seconds busy_s_ = 0.0;                  // that this boundary has taken
  std::uint64_t steps_ = 0, stride_ = 1;  // The present boundary comes after so many steps.
  TimePoint step_began_at_ = 0.0, step_ends_at_ = 0.0;
  double dropped_steps_ = 0.0;  // on average over the fragments
};

}  // namespace diloco::forecast
