// The ring of learner/device_slabs.h on any accelerator of torch that has streams and events. Only launch() and pin() need our kernels.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <memory>

#include "diloco/learner/device_slabs.h"

namespace diloco {

using TensorOf = std::function<at::Tensor(std::uint32_t tensor)>;

// Allocates at most `bytes` on the device and as much pinned memory, and less for a small model of `numel` elements. Returns null,
// with a warning, if the device has no streams. Throws ConfigError if it has not that much memory free.
std::unique_ptr<DeviceSlabs> make_slabs(const at::Device& device, std::uint64_t bytes, std::uint64_t numel, bool with_kernels,
                                        TensorOf tensor_of);

}  // namespace diloco
