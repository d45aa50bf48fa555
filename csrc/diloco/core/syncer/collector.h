// Requests contributions from learners, and tells them which fragments to stage ahead of a request. It owns the CollectorNotes, and calls
// the Pacer and PayloadMemory.
#pragma once

#include <cstdint>
#include <optional>

#include "diloco/core/syncer/pacer.h"
#include "diloco/core/syncer/payload_memory.h"

namespace diloco::syncer_core {

class Collector : Component {
 public:
  Collector(const Component& base, Pacer& pacer, PayloadMemory& memory) : Component(base), pacer_(pacer), memory_(memory) {}

  // Whether this learner can be asked for a contribution to a round of this fragment at this clock.
  bool eligible(const Session& session, FragmentId p, Clock clock) const;
  // Sends a request (PULL) and reserves memory for the answer. Returns false, and sends nothing, if there is no room.
  bool pull(Session& session, FragmentId p, std::uint64_t round, Clock clock);
  // Asks every eligible learner for each round that is collecting.
  void pull_contributors();
  // With trigger = arrival, asks each learner for the fragments that are due by its own clock.
  void pull_due();
  // Tells each learner which fragments are armed. It stages those at every boundary, and can then answer a request in the middle of a step.
  // `clock` and `step` are the run's clock and the duration of its steps.
  void update_armed(std::optional<Clock> clock, Seconds step);

 private:
  void ask_idle_again(Round& round);
  Clock steps_between_syncs(const Session& session) const;

  Pacer& pacer_;
  PayloadMemory& memory_;
};

}  // namespace diloco::syncer_core
