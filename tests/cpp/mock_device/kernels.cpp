// Our operators on the mock device: the host code of the CUDA build, and the real kernel bodies, queued on the current stream.
#include "diloco/torch/ops/register_device.h"
#include "mock_device/launcher.h"
#include "mock_device/runtime.h"

namespace diloco::mock {
namespace {

struct OnCurrentStream {
  explicit OnCurrentStream(const at::Tensor&) {}
  operator kernels::cuda::Launcher&() const { return stream_launcher(); }
};

void drain(const c10::Stream& stream) { stream.synchronize(); }

}  // namespace

TORCH_LIBRARY_IMPL(diloco, PrivateUse1, m) { on_device::register_operators<OnCurrentStream>(m); }
TORCH_LIBRARY_IMPL(_diloco, PrivateUse1, m) { on_device::register_backend<OnCurrentStream, pin, unpin, drain>(m); }

TORCH_LIBRARY_FRAGMENT(mock, m) {
  m.def("launches", &launch_count);
  m.def("fail_kernels", &fail_kernels);
}

}  // namespace diloco::mock
