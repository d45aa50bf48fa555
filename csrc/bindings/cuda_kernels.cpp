#include "cuda_kernels.h"

namespace diloco::bindings {

bool has_cuda_kernels() {
#if DILOCO_CUDA_KERNELS
  return true;
#else
  return false;
#endif
}

}  // namespace diloco::bindings
