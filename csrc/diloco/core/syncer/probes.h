// Answers PROBE, with which `diloco doctor` measures its bandwidth and reads the run's settings without joining. Probes are rate-limited
// (probe_turns.h), and suspended while a learner's heartbeat is overdue. It owns the turns of the probing peers, and calls no component.
#pragma once

#include <string>

#include "diloco/core/probe_turns.h"
#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Probes : Component {
 public:
  explicit Probes(const Component& base) : Component(base) {}

  void on_probe(const FrameEvent& frame);
  void on_peer_gone(PeerId peer) { turns_.gone(peer); }

 private:
  std::string probe_disturbs() const;

  ProbeTurns turns_;
};

}  // namespace diloco::syncer_core
