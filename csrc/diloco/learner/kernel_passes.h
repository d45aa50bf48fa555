// The passes in our kernels, on the stream beside the training. Payloads cross the bus as they are encoded. Where the anchors are needed,
// the device fetches them from host memory, one slab at a time. The kernels touch only the ring, so parameters may have any type and
// strides.
#pragma once

#include <string>

#include "diloco/learner/host_passes.h"

namespace diloco {

class KernelPasses final : public SlabPasses {
 public:
  static constexpr std::size_t kScratchSlabs = 3;  // the last ones of the ring

  KernelPasses(DeviceSlabs& slabs, const HostPasses& host);

  // Starts each kernel once, which also loads it before the training runs. Returns why that failed, or "".
  std::string try_kernels();

  bool encode(const StageInto& into, const Load& load, std::size_t slab) override;
  void correct(const AdoptFragment& action, const Load& load, std::size_t slab) override;
  void adopt(const AdoptFragment& action, const Load& load, std::size_t slab) override;

 private:
  void upload_anchors(const Load& load);
  void run_adoption(const AdoptFragment& action, const Load& load, std::size_t slab, bool correction);

  DeviceSlabs& slabs_;
  const HostPasses& host_;
  const std::size_t anchors_, payload_, second_;  // scratch; the last has the sent payload, or the flag of the finite check
};

}  // namespace diloco
