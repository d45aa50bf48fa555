// The rules of grace = auto, as pure functions of what was measured: whose links set the pace, when those links have room for
// another round, and how long a round waits for an upload. docs/concepts.md gives the reasons.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "diloco/base/types.h"
#include "diloco/quorum/link_meter.h"

namespace diloco {

// Which links rounds are paced by. Every other link lags: its learner contributes when it can and is not waited for.
class Pacing {
 public:
  Pacing() = default;
  // `links`: of the learners that train. `model`: the bytes of one sync of all fragments. `period_s`: sync_every steps.
  Pacing(std::span<const LinkCost> links, const Traffic& model, Seconds period_s, std::uint32_t quorum);

  // A direction that has not been measured is taken to be like the median link's.
  LinkCost expected(const LinkCost& measured) const;
  // A link keeps up if it carries the model within the period, or within twice the time that the median link needs. The
  // fastest `quorum` links always do.
  bool keeps_up(const LinkCost& measured) const { return cycle_s(measured) <= longest_cycle_s_; }

 private:
  Seconds cycle_s(const LinkCost& measured) const;

  Traffic model_;
  LinkCost median_;
  Seconds longest_cycle_s_ = 0.0;
};

// A round whose result has not been queued for the learners yet.
struct OpenRound {
  TimePoint opened = 0.0;
  Traffic traffic;
};

// The earliest time to open a round of `next`, such that neither its upload nor its result queues on this link for longer than
// `slack_s`. Time in a queue would only make the pseudo-gradient older. `open` is in the order of opening.
TimePoint room_at(const LinkMeter& link, const LinkCost& cost, std::span<const OpenRound> open, const Traffic& next,
                  Seconds slack_s);

// How long an upload may make no progress before a round stops waiting for it: the learner's step, at whose end it may
// have to stage, and generous multiples of its round trip and of one chunk.
Seconds upload_patience_s(const LinkMeter& link, const LinkCost& cost, std::uint64_t chunk_bytes, Seconds step_s);

}  // namespace diloco
