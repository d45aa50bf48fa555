// Our operators on the mock device: the host code of the CUDA build, and the real kernel bodies, queued on the current stream.
#include <atomic>
#include <cstdint>
#include <memory>
#include <stdexcept>

#include "diloco/torch/ops/register_device.h"
#include "kernels/any_launcher.h"
#include "mock_device/streams.h"

namespace diloco::mock {
namespace {

std::atomic<std::int64_t> launches = 0;
std::atomic<bool> kernels_fail = false;

struct SerialBlock {
  std::uint64_t index;

  template <class F>
  void parallel(const F& f) {
    for (unsigned thread = 0; thread < kernels::cuda::kThreads; ++thread) f(thread);
  }
};

class StreamLauncher final : public test::AnyLauncher<StreamLauncher> {
 public:
  explicit StreamLauncher(const at::Tensor&) {}

  template <class Body>
  void launch(const Body& body) {
    if (kernels_fail) throw std::runtime_error("no kernel image is available for execution on the device");
    ++launches;
    enqueue(current_stream(), 0.0, [body] {
      const auto shared = std::make_unique<typename Body::Shared>();
      for (SerialBlock block{0}; block.index < body.blocks(); ++block.index) body(block, *shared);
    });
  }
};

}  // namespace

TORCH_LIBRARY_IMPL(diloco, PrivateUse1, m) { on_device::register_operators<StreamLauncher>(m); }

TORCH_LIBRARY_FRAGMENT(mock, m) {
  m.def("launches", [] { return launches.load(); });
  m.def("fail_kernels", [] { kernels_fail = true; });
}

}  // namespace diloco::mock
