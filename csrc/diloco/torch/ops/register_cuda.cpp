// The operators for CUDA tensors. Only with DILOCO_USE_CUDA. Device-neutral on torch's side: guard and stream come from whoever
// implements the device, so this compiles, links and loads with a torch that is built without CUDA.
#include <c10/core/DeviceGuard.h>
#include <c10/core/StreamGuard.h>
#include <dlfcn.h>
#include <torch/library.h>

#include "diloco/kernels/cuda/cuda_launcher.h"
#include "diloco/kernels/cuda/runtime.h"
#include "diloco/torch/ops/register_device.h"

namespace diloco {
namespace {

// The stream that is current on a GPU. torch 2.9 has no Stream::native_handle(), and every version has this function of its C interface.
CUstream_st* stream_of(const at::Device& device) {
  static const auto current_stream = reinterpret_cast<std::int32_t (*)(std::int32_t, CUstream_st**)>(
      ::dlsym(::dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD), "aoti_torch_get_current_cuda_stream"));
  CUstream_st* stream = nullptr;
  TORCH_CHECK(current_stream != nullptr && current_stream(device.index(), &stream) == 0, "torch does not tell the stream of ", device);
  return stream;
}

// A launcher for the stream that is current on the tensor's device, which is the current device meanwhile.
class OnItsStream {
 public:
  explicit OnItsStream(const at::Tensor& tensor)
      : guard_(tensor.device()), launcher_(stream_of(tensor.device())) {}
  operator kernels::cuda::Launcher&() { return launcher_; }  // NOLINT: that is what it is for

 private:
  const c10::DeviceGuard guard_;
  kernels::cuda::CudaLauncher launcher_;
};

void drain(const c10::Stream& stream) {
  const c10::StreamGuard current(stream);
  kernels::cuda::drain(stream_of(stream.device()));
}

}  // namespace
}  // namespace diloco

TORCH_LIBRARY_IMPL(diloco, CUDA, m) { diloco::on_device::register_operators<diloco::OnItsStream>(m); }

TORCH_LIBRARY_IMPL(_diloco, CUDA, m) {
  diloco::on_device::register_backend<diloco::OnItsStream, diloco::kernels::cuda::pin, diloco::kernels::cuda::unpin, diloco::drain>(m);
}
