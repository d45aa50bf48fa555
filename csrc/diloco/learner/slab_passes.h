// The arithmetic of staging and adopting on one slab of a device's ring. The host's threads and the device's kernels give the same values.
// One thread at a time calls these, and they may wait for the device.
#pragma once

#include "diloco/learner/loads.h"

namespace diloco {

class SlabPasses {
 public:
  virtual ~SlabPasses() = default;

  // Writes the load's bytes of the payload, from the parameters gathered in the slab. True if all that they decode to is finite.
  virtual bool encode(const StageInto& into, const Load& load, std::size_t slab) = 0;
  // Queues slab <- the correction of pieces.h. The anchors are no longer read when it returns.
  virtual void correct(const AdoptFragment& action, const Load& load, std::size_t slab) = 0;
  // Queues slab <- the adopted values, from the parameters gathered in it, and advances the anchors. An overwrite needs none gathered.
  virtual void adopt(const AdoptFragment& action, const Load& load, std::size_t slab) = 0;
};

}  // namespace diloco
