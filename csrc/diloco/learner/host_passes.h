// The passes on the host's threads. They need none of our kernels, and every parameter crosses the bus as f32 in both directions.
#pragma once

#include <utility>

#include "diloco/base/parallel.h"
#include "diloco/learner/slab_passes.h"

namespace diloco {

class HostPasses final : public SlabPasses {
 public:
  HostPasses(DeviceSlabs& slabs, Parallel parallel) : slabs_(slabs), parallel_(std::move(parallel)) {}

  bool encode(const StageInto& into, const Load& load, std::size_t slab) override;
  void correct(const AdoptFragment& action, const Load& load, std::size_t slab) override;
  void adopt(const AdoptFragment& action, const Load& load, std::size_t slab) override;
  void advance_anchors(const AdoptFragment& action, const Load& load) const;  // any thread

 private:
  using Pass = void (*)(const AdoptFragment&, const AdoptRun&);
  void run_pass(Pass pass, const AdoptFragment& action, const Load& load, float* values) const;

  DeviceSlabs& slabs_;
  const Parallel parallel_;
};

}  // namespace diloco
