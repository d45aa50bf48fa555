// The rules of grace = auto, as pure functions of what was measured: whose links set the pace, when those links have room for
// another round, and how long a round waits for an upload. docs/design/algorithm.md gives the reasons.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/quorum/link_meter.h"

namespace diloco {

struct LearnerSpeed {
  LinkCost link;
  Seconds step_s = 0.0;       // 0: not known yet
  std::uint64_t backlog = 0;  // bytes of the first weights that it has yet to download
};

// Which learners rounds are paced by. Every other one contributes when it can and is not waited for.
class Pacing {
 public:
  // `learners`: those that train. `model`: the bytes of one sync of all fragments.
  Pacing(std::span<const LearnerSpeed> learners, const Traffic& model, const Settings& settings);

  // The median learner's step, or the slowest of a quorum. The fastest learner's would follow every burst of its reports.
  Seconds step_s() const { return step_s_; }
  // A learner whose step is a large part of the sync interval would delay every round by one.
  bool steps_in_time(Seconds step_s) const { return step_s <= longest_step_s_; }

  // A direction that has not been measured is taken to be like the median link's, but a joiner's uplink no faster than its own downlink.
  LinkCost expected(const LinkCost& measured) const;
  // A link keeps up if it carries the model within sync_every steps, or within twice the time that the median link needs.
  // The fastest min_quorum links always do. A backlog adds to the time. A link that has kept up so far may take a quarter longer,
  // or one at the limit would change sides with every measurement.
  bool keeps_up(const LinkCost& measured, std::uint64_t backlog = 0, bool so_far = false) const {
    return cycle_s(measured, backlog) <= (so_far ? 1.25 : 1.0) * longest_cycle_s_;
  }

 private:
  Seconds cycle_s(const LinkCost& measured, std::uint64_t backlog) const;

  Traffic model_;
  LinkCost median_;
  Seconds step_s_ = 0.0, longest_step_s_ = 0.0, longest_cycle_s_ = 0.0;
};

// A round whose result has not been queued for the learners yet.
struct OpenRound {
  TimePoint opened = 0.0;
  Traffic traffic;
};

// The earliest time to open a round of `next`, such that neither its upload nor its result queues on this link for longer than
// `slack_s`. Time in a queue would only make the pseudo-gradient older. `open` is in the order of opening.
TimePoint room_at(const LinkMeter& link, const LinkCost& cost, std::span<const OpenRound> open, const Traffic& next, Seconds slack_s);

// How long an upload may make no progress before a round stops waiting for it: the learner's step, at whose end it may
// have to stage, and generous multiples of its round trip and of one chunk.
Seconds upload_patience_s(const LinkMeter& link, const LinkCost& cost, std::uint64_t chunk_bytes, Seconds step_s);

}  // namespace diloco
