// Whether diloco._C has the CUDA kernels. It has a source of its own, so that builds with and without them share all other objects.
#pragma once

namespace diloco::bindings {

bool has_cuda_kernels();

}  // namespace diloco::bindings
