// Decides who is asked for which fragment, and what learners keep staged for that. It owns the CollectorNotes, and calls the Pacer and
// PayloadMemory.
#pragma once

#include <cstdint>
#include <optional>

#include "diloco/core/syncer/pacer.h"
#include "diloco/core/syncer/payload_memory.h"

namespace diloco::syncer_core {

class Collector : Component {
 public:
  Collector(const Component& base, Pacer& pacer, PayloadMemory& memory) : Component(base), pacer_(pacer), memory_(memory) {}

  bool eligible(const Session& session, FragmentId p, Clock clock) const;
  bool pull(Session& session, FragmentId p, std::uint64_t round, Clock clock);
  void pull_contributors();
  void pull_due();
  void update_armed(std::optional<Clock> clock, Seconds step);

 private:
  void ask_idle_again(Round& round);
  Clock steps_between_syncs(const Session& session) const;

  Pacer& pacer_;
  PayloadMemory& memory_;
};

}  // namespace diloco::syncer_core
