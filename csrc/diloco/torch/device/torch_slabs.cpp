#include "diloco/torch/device/torch_slabs.h"

#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/add.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/Event.h>
#include <c10/core/InferenceMode.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <sys/mman.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <chrono>
#include <stdexcept>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "diloco/base/codes.h"
#include "diloco/base/errors.h"
#include "diloco/kernels/kernels.h"
#include "diloco/torch/each_view.h"
#include "diloco/torch/ops/device_backend.h"

namespace diloco {
namespace {

constexpr std::uint64_t kFewestSlabs = 32;

using std::chrono::microseconds;
constexpr microseconds kShortestPause(100), kLongestPause(4000);

// Event::synchronize() would keep a core spinning for up to a whole step. The pauses grow, because waking up costs CPU time too.
void await(const c10::Event& event, microseconds longest_pause) {
  for (microseconds pause = kShortestPause; !event.query(); pause = std::min(2 * pause, longest_pause)) std::this_thread::sleep_for(pause);
}

// Null if this build has no kernels for the tensor's device.
const DeviceBackend* backend_of(const at::Tensor& tensor) {
  const auto handle = c10::Dispatcher::singleton().findSchemaOrThrow("_diloco::backend", "");
  if (!handle.hasKernelForDispatchKey(tensor.options().computeDispatchKey())) return nullptr;
  return std::bit_cast<const DeviceBackend*>(handle.typed<std::int64_t(const at::Tensor&)>().call(tensor));
}

// One allocation for each slab.
std::vector<at::Tensor> pinned_floats(std::int64_t slabs, std::int64_t each, const at::Device& device) {
  const auto options = at::TensorOptions().dtype(at::kFloat);
  try {
    std::vector<at::Tensor> pinned;
    while (std::ssize(pinned) < slabs) pinned.push_back(at::empty({each}, options.pinned_memory(true)));
    return pinned;
  } catch (const c10::Error& error) {
    TORCH_WARN("diloco: ", 4 * slabs * each, " bytes of pinned host memory are not available, so copies to and from ", device,
               " use ordinary memory and are slower. Give the job more memory, or lower device_buffer_bytes. ",
               error.what_without_backtrace(), coded("slow-device-path", ""));
    return at::empty({slabs, each}, options).unbind();
  }
}

class TorchSlabs final : public DeviceSlabs {
 public:
  TorchSlabs(const at::Device& device, std::int64_t slabs, std::uint64_t elements, bool with_kernels, TensorOf tensor_of)
      : device_(device),
        streams_(device.type()),
        side_(streams_.getStreamFromGlobalPool(device, /*isHighPriority=*/true)),
        with_kernels_(with_kernels),
        elements_(elements),
        tensor_of_(std::move(tensor_of)) {
    const c10::InferenceMode off(false);
    const c10::DeviceGuard on(device);
    const auto each = static_cast<std::int64_t>(elements), all = slabs * each;
    const at::Tensor there = at::empty({all}, at::TensorOptions().dtype(at::kFloat).device(device));
    const std::vector<at::Tensor> here = pinned_floats(slabs, each, device);
    backend_ = backend_of(there);
    for (std::int64_t at = 0; at < all; at += each) {
      slabs_.push_back({there.narrow(0, at, each), here[slabs_.size()], c10::Event(device.type()), c10::Event(device.type())});
      slabs_.back().used.record(streams_.getStream(device));  // queued work may still use the memory under its former owner
    }
  }
  // The allocator knows nothing of the transfers, and would give the memory away under them.
  ~TorchSlabs() override {
    after_transfers([this] { slabs_.clear(); });
  }

  std::string device_name() const override { return device_.str(); }
  std::size_t count() const override { return slabs_.size(); }
  std::uint64_t elements() const override { return elements_; }
  float* host(std::size_t slab) override { return static_cast<float*>(slabs_[slab].host.data_ptr()); }
  void bind_thread() override { streams_.setDevice(device_); }

  void gather(std::size_t slab, std::span<const Stretch> stretches) override {
    use(slabs_[slab], stretches, [](const at::Tensor& parameter, const at::Tensor& values) { values.copy_(parameter); });
  }
  void apply(std::size_t slab, std::span<const Stretch> stretches, float keep) override {
    use(slabs_[slab], stretches, [keep](at::Tensor parameter, const at::Tensor& values) {
      if (keep == 0.0f)
        parameter.copy_(values);  // also over values that are not finite
      else
        at::add_out(parameter, values, parameter, keep);
    });
  }
  void download(std::size_t slab, std::uint64_t elements) override {
    transfer(slabs_[slab], slabs_[slab].device, slabs_[slab].host, elements);
  }
  void upload(std::size_t slab, std::uint64_t elements) override {
    transfer(slabs_[slab], slabs_[slab].host, slabs_[slab].device, elements);
  }
  void await_use(std::size_t slab) override { await(slabs_[slab].used, kShortestPause); }
  void await_transfer(std::size_t slab) override {
    if (!launched_) return await(slabs_[slab].transferred, kLongestPause);
    const c10::DeviceGuard on(device_);
    if (!slabs_[slab].transferred.query()) backend_->drain(side_);
  }

  float* device(std::size_t slab) override { return static_cast<float*>(slabs_[slab].device.data_ptr()); }
  void launch(std::size_t slab, const std::function<void(kernels::cuda::Launcher&)>& kernels) override {
    if (!with_kernels_) throw std::runtime_error("device_kernels is False");
    if (backend_ == nullptr)
      throw std::runtime_error("this build of diloco has no kernels for that device (docs/guides/install.md says how to build them)");
    beside_training(slabs_[slab], [&] { backend_->launch(slabs_[slab].device, kernels); });
    launched_ = true;
  }
  void upload_from(std::span<const float> values, std::size_t slab, std::uint64_t offset) override {
    const at::Tensor from = at::from_blob(const_cast<float*>(values.data()), {std::ssize(values)}, at::TensorOptions().dtype(at::kFloat));
    transfer(slabs_[slab], from, slabs_[slab].device.slice(0, static_cast<std::int64_t>(offset)), values.size());
  }
  // At a fork, as for every worker of a DataLoader, Linux would copy pinned pages at once.
  std::shared_ptr<void> pin(std::span<std::byte> pages) override {
    const c10::DeviceGuard on(device_);
    backend_->pin(pages.data(), pages.size());
    ::madvise(pages.data(), pages.size(), MADV_DONTFORK);
    return {pages.data(), [this, pages](void*) {
              after_transfers([&] { backend_->unpin(pages.data()); });
              ::madvise(pages.data(), pages.size(), MADV_DOFORK);
            }};
  }

 private:
  struct Slab {
    at::Tensor device, host;
    c10::Event used, transferred;
  };

  template <class Body>
  void use(Slab& slab, std::span<const Stretch> stretches, const Body& body) {
    const at::NoGradGuard no_grad;
    const c10::DeviceGuard on(device_);
    const c10::Stream training = streams_.getStream(device_);
    slab.transferred.block(training);
    slab.used.block(training);  // the user may have changed streams
    for (const Stretch& stretch : stretches) {
      const at::Tensor values = slab.device.narrow(0, static_cast<std::int64_t>(stretch.offset), static_cast<std::int64_t>(stretch.count));
      each_view(tensor_of_(stretch.tensor).detach(), static_cast<std::int64_t>(stretch.first), values, body);
    }
    slab.used.record(training);
  }

  template <class Body>
  void beside_training(Slab& slab, const Body& body) {
    const c10::StreamGuard on(side_);
    slab.used.block(side_);
    body();
    slab.transferred.record(side_);
  }

  void transfer(Slab& slab, const at::Tensor& from, const at::Tensor& to, std::uint64_t elements) {
    const auto count = static_cast<std::int64_t>(elements);
    beside_training(slab, [&] { to.narrow(0, 0, count).copy_(from.narrow(0, 0, count), /*non_blocking=*/true); });
  }

  // For destructors, which run on any thread.
  void after_transfers(const std::function<void()>& release) {
    try {
      const c10::DeviceGuard on(device_);
      for (const Slab& slab : slabs_) await(slab.transferred, kShortestPause);
      release();
    } catch (const std::exception& error) {
      TORCH_WARN("diloco: ", device_, " failed during the last transfers: ", error.what(), coded("device-failed", ""));
    }
  }

  const at::Device device_;
  const c10::impl::VirtualGuardImpl streams_;
  const c10::Stream side_;  // of high priority, so that its short kernels do not queue behind those of a step
  const bool with_kernels_;
  const DeviceBackend* backend_ = nullptr;
  std::atomic<bool> launched_ = false;  // so the backend works
  const std::uint64_t elements_;
  const TensorOf tensor_of_;
  std::vector<Slab> slabs_;
};

}  // namespace

std::unique_ptr<DeviceSlabs> make_slabs(const at::Device& device, std::uint64_t bytes, std::uint64_t numel, bool with_kernels,
                                        TensorOf tensor_of) {
  // Twice the model leaves room for slabs that a fragment fills only in part.
  constexpr std::uint64_t kSmallest = kFewestSlabs * kernels::kBlock;
  const std::uint64_t all = std::max(std::min(bytes / sizeof(float), (2 * numel / kSmallest + 1) * kSmallest), kSmallest);
  // torch rounds every pinned allocation up to a power of two, so a slab has such a size and their number makes up the rest.
  static_assert(std::has_single_bit(kSmallest));
  const std::uint64_t each = std::bit_floor(all / kFewestSlabs);
  try {
    return std::make_unique<TorchSlabs>(device, static_cast<std::int64_t>(all / each), each, with_kernels, std::move(tensor_of));
  } catch (const c10::OutOfMemoryError&) {
    throw ConfigError("device_buffer_bytes = " + std::to_string(bytes) + ": " + device.str() +
                      " has not that much memory free. Lower the setting, or wrap the optimizer before the memory is taken");
  } catch (const c10::Error& error) {
    TORCH_WARN("diloco: ", device, " offers no streams and events, so every copy from it blocks the training. ",
               error.what_without_backtrace(), coded("slow-device-path", ""));
    return nullptr;
  }
}

}  // namespace diloco
