// The end of a learner: delivering the rest of the work, waiting for it to come back, and goodbye. It owns only the fact that goodbye was
// said, and calls Boundaries.
#pragma once

#include <cstdint>

#include "diloco/core/learner/boundaries.h"

namespace diloco::learner_core {

class Leaving : LearnerComponent {
 public:
  Leaving(const LearnerComponent& base, Boundaries& boundaries) : LearnerComponent(base), boundaries_(boundaries) {}

  void on_finish(const FinishEvent& event);
  void on_finish_ack(ShardLink& link, const ChannelFrame& frame);
  void on_close(const CloseEvent& event);
  void leave_politely();

 private:
  void count_late(std::uint64_t late_tokens);
  void say_unfinished();

  Boundaries& boundaries_;
  bool said_goodbye_ = false;
};

}  // namespace diloco::learner_core
