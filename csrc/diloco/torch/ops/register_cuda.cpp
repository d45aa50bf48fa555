// The operators for CUDA tensors. Only with DILOCO_USE_CUDA. Device-neutral on torch's side: guard and stream come from whoever
// implements the device, so this compiles, links and loads with a torch that is built without CUDA.
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/library.h>

#include "diloco/kernels/cuda/cuda_launcher.h"
#include "diloco/kernels/cuda/runtime.h"
#include "diloco/torch/ops/register_device.h"

namespace diloco {
namespace {

// A launcher for the stream that is current on the tensor's device, which is the current device meanwhile.
class OnItsStream {
 public:
  explicit OnItsStream(const at::Tensor& tensor)
      : guard_(tensor.device()), launcher_(stream_of(tensor.device())) {}
  operator kernels::cuda::Launcher&() { return launcher_; }  // NOLINT: that is what it is for

 private:
  static CUstream_st* stream_of(const at::Device& device) {
    const c10::impl::VirtualGuardImpl guard(device.type());
    return static_cast<CUstream_st*>(guard.getStream(device).native_handle());
  }

  const c10::DeviceGuard guard_;
  kernels::cuda::CudaLauncher launcher_;
};

void drain(const c10::Stream& stream) { kernels::cuda::drain(static_cast<CUstream_st*>(stream.native_handle())); }

}  // namespace
}  // namespace diloco

TORCH_LIBRARY_IMPL(diloco, CUDA, m) { diloco::on_device::register_operators<diloco::OnItsStream>(m); }

TORCH_LIBRARY_IMPL(_diloco, CUDA, m) {
  diloco::on_device::register_backend<diloco::OnItsStream, diloco::kernels::cuda::pin, diloco::kernels::cuda::unpin, diloco::drain>(m);
}
