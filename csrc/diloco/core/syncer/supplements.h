// Decides who may read and write the supplements, and when the bandwidth cap has room for a piece. The shell serves the files. It has
// no state, and calls no component.
#pragma once

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Supplements : Component {
 public:
  explicit Supplements(const Component& base) : Component(base) {}

  void on_request(const FrameEvent& frame);
};

}  // namespace diloco::syncer_core
