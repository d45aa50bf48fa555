// What the learner's ring needs of a device beside torch. The library that has a device's kernels may be another one than this, so it
// hands over its backend through the dispatcher: the private operator _diloco::backend returns the address.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <functional>

#include "diloco/kernels/cuda/launcher.h"

namespace diloco {

struct DeviceBackend {
  // Calls `kernels` with the launcher of the stream that is current on the tensor's device.
  void (*launch)(const at::Tensor& on, const std::function<void(kernels::cuda::Launcher&)>& kernels);
  // As in kernels/cuda/runtime.h.
  void (*pin)(void* memory, std::size_t bytes);
  void (*unpin)(void* memory);
  void (*drain)(const c10::Stream& stream);
};

}  // namespace diloco
