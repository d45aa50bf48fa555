// Queues the bodies of our kernels on the current stream of the mock device.
#pragma once

#include <cstdint>

#include "diloco/kernels/cuda/launcher.h"

namespace diloco::mock {

kernels::cuda::Launcher& stream_launcher();
std::int64_t launch_count();
void fail_kernels();  // from now on

}  // namespace diloco::mock
