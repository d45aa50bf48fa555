// PROBE: bytes for bytes, to whoever wants to know what a link carries before it joins (`diloco doctor`), and what a WELCOME says of the
// run. Bounded (probe_turns.h), and the run goes first: while the syncer has to wait for a learner's sign of life, nobody measures. It owns
// the turns of those who measure, and calls no component.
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
