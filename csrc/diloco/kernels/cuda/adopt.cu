#include "diloco/kernels/cuda/cuda_launcher.h"
#include "diloco/kernels/cuda/launch.cuh"

namespace diloco::kernels::cuda {

void CudaLauncher::run(const FragmentAdopt& body) { launch("fragment_adopt", body, stream_); }
void CudaLauncher::run(const AdoptEncoded& body) { launch("adopt_encoded", body, stream_); }

}  // namespace diloco::kernels::cuda
