// What the syncer of `diloco launch --listen` does for the sites of its run. It belongs to the I/O thread.
//
// The launcher names the history of the weights in DILOCO_TIMELINE, and changes that name when the run goes back to a snapshot. A learner
// gives the timeline in which it started as its run_id, so none can bring abandoned weights back. Without the variable nothing changes.
#pragma once

#include <map>
#include <string>

#include "diloco/core/syncer_core.h"

namespace diloco {

class Sites {
 public:
  Sites(std::string run_id, std::string timeline);

  // Why the frame's sender must be disconnected, or "". A HELLO of this timeline gets the run's own run_id, and its payload is then valid
  // until the next call. A key may drain its own learners.
  std::string screen(FrameEvent& frame, TimePoint now);

  // The status with the key `sites`: the timeline, the ending, and the seconds since each key last asked for it. A run without a
  // timeline has that key only once it is ending.
  std::string added_to(const std::string& status, const RunEnding& ending, TimePoint now) const;

 private:
  std::string screen_hello(FrameEvent& frame);
  static void screen_order(FrameEvent& frame);

  std::string run_id_, timeline_, hello_;
  std::map<std::string, TimePoint> asked_at_;  // by the ids of the allow-list
};

}  // namespace diloco
