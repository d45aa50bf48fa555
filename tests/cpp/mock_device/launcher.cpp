#include "mock_device/launcher.h"

#include <atomic>
#include <cstdint>
#include <memory>
#include <stdexcept>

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

kernels::cuda::Launcher& stream_launcher() {
  static StreamLauncher launcher;
  return launcher;
}

std::int64_t launch_count() { return launches; }

void fail_kernels() { kernels_fail = true; }

}  // namespace diloco::mock
