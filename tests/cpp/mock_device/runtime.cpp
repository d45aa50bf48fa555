#include "mock_device/runtime.h"

#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cstdlib>
#include <cstring>
#include <limits>
#include <map>
#include <mutex>
#include <stdexcept>
#include <utility>

#include "mock_device/streams.h"

namespace diloco::mock {
namespace {

constexpr double kPcieBytesPerS = 25e9, kMemoryBytesPerS = 1.5e12;  // an A100 on PCIe 4
std::atomic<double> model_scale = 1.0;                              // a byte stands for so many
const c10::Device kDevice(kDeviceType, 0);
std::atomic<bool> pinning_fails = false;

// With CUDA, a query from a thread that has not chosen its device may open a context on the first GPU.
thread_local bool device_chosen = false;
std::atomic<std::int64_t> stray_queries = 0;

// Fresh memory holds NaNs. Freed memory stays until the work that was queued by then has run.
class CountingAllocator final : public c10::Allocator {
 public:
  CountingAllocator(c10::Device device, c10::DeleterFnPtr deleter) : device_(device), deleter_(deleter) {}

  c10::DataPtr allocate(std::size_t bytes) override {
    if (bytes == 0) return {nullptr, nullptr, deleter_, device_};
    if (device_.is_cpu()) bytes = std::bit_ceil(bytes);  // as torch does for pinned memory
    const std::lock_guard lock(mutex_);
    TORCH_CHECK_WITH(OutOfMemoryError, live_ + bytes <= capacity_, "the mock device is out of memory");
    void* data = std::memset(std::aligned_alloc(64, (bytes + 63) / 64 * 64), 0xff, bytes);
    blocks_[static_cast<const char*>(data)] = bytes;
    live_ += bytes;
    peak_ = std::max(peak_, live_);
    return {data, data, deleter_, device_};
  }
  void release(void* data) {
    if (data == nullptr) return;
    {
      const std::lock_guard lock(mutex_);
      live_ -= blocks_.extract(static_cast<const char*>(data)).mapped();
    }
    release_behind_all_work(std::shared_ptr<void>(data, std::free));
  }
  c10::DeleterFnPtr raw_deleter() const override { return deleter_; }
  void copy_data(void* to, const void* from, std::size_t bytes) const override {
    enqueue(current_stream(), in_device_memory_s(2 * bytes), [=] { std::memcpy(to, from, bytes); });
  }

  bool owns(const char* address) {
    const std::lock_guard lock(mutex_);
    const auto behind = blocks_.upper_bound(address);
    return behind != blocks_.begin() && address < std::prev(behind)->first + std::prev(behind)->second;
  }
  // Memory of somebody else's, which is not counted.
  void add(const void* data, std::size_t bytes) {
    const std::lock_guard lock(mutex_);
    blocks_[static_cast<const char*>(data)] = bytes;
  }
  void remove(const void* data) {
    const std::lock_guard lock(mutex_);
    blocks_.erase(static_cast<const char*>(data));
  }
  void leave_free(std::size_t bytes) {
    const std::lock_guard lock(mutex_);
    capacity_ = live_ + bytes;
  }
  std::int64_t take_peak() {
    const std::lock_guard lock(mutex_);
    return static_cast<std::int64_t>(std::exchange(peak_, live_));
  }

 private:
  const c10::Device device_;
  const c10::DeleterFnPtr deleter_;
  std::mutex mutex_;
  std::map<const char*, std::size_t> blocks_;
  std::size_t live_ = 0, peak_ = 0, capacity_ = std::numeric_limits<std::size_t>::max();
};

CountingAllocator* const kOnDevice = new CountingAllocator(kDevice, [](void* data) { kOnDevice->release(data); });
CountingAllocator* const kPinned = new CountingAllocator(c10::kCPU, [](void* data) { kPinned->release(data); });

c10::Stream stream_with(int id) { return c10::Stream(c10::Stream::UNSAFE, kDevice, id); }
int id_of(const c10::Stream& stream) { return static_cast<int>(stream.id()); }

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return kDeviceType; }
  c10::Device exchangeDevice(c10::Device) const override { return kDevice; }
  c10::Device getDevice() const override { return kDevice; }
  void setDevice(c10::Device) const override { device_chosen = true; }
  void uncheckedSetDevice(c10::Device) const noexcept override {}
  c10::DeviceIndex deviceCount() const noexcept override { return 1; }
  void synchronizeDevice(c10::DeviceIndex) const override {
    for (int id = 0; id < kStreams; ++id) wait_for(end_of(id));
  }

  c10::Stream getStream(c10::Device) const override { return stream_with(current_stream()); }
  c10::Stream getDefaultStream(c10::Device) const override { return stream_with(0); }
  c10::Stream getStreamFromGlobalPool(c10::Device, bool) const override { return stream_with(next_pool_stream()); }
  c10::Stream getNewStream(c10::Device, int) const override { return stream_with(next_pool_stream()); }
  c10::Stream exchangeStream(c10::Stream stream) const override { return stream_with(std::exchange(current_stream(), id_of(stream))); }
  bool queryStream(const c10::Stream& stream) const override { return reached(end_of(id_of(stream))); }
  void synchronizeStream(const c10::Stream& stream) const override { wait_for(end_of(id_of(stream))); }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex, c10::EventFlag) const override {
    if (*event == nullptr) *event = new Point;
    *static_cast<Point*>(*event) = end_of(id_of(stream));
  }
  void block(void* event, const c10::Stream& stream) const override {
    if (event != nullptr) follow(id_of(stream), *static_cast<Point*>(event));
  }
  bool queryEvent(void* event) const override {
    if (!device_chosen) ++stray_queries;
    return event == nullptr || reached(*static_cast<Point*>(event));
  }
  void synchronizeEvent(void* event) const override {
    if (event != nullptr) wait_for(*static_cast<Point*>(event));
  }
  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override { delete static_cast<Point*>(event); }
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return 1; }
  c10::DeviceIndex getCurrentDevice() const override { return 0; }
  bool isPinnedPtr(const void* data) const override { return is_pinned(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return kPinned; }
  void resizePrivateUse1Bytes(const c10::Storage& storage, std::size_t bytes) const override { resize_storage(storage, bytes); }
};

}  // namespace

c10::Allocator* device_allocator() { return kOnDevice; }

bool is_pinned(const void* address) { return kPinned->owns(static_cast<const char*>(address)); }

void pin(void* memory, std::size_t bytes) {
  if (pinning_fails) throw std::runtime_error("operation not supported");
  kPinned->add(memory, bytes);
}

void unpin(void* memory) { kPinned->remove(memory); }

void resize_storage(const c10::Storage& storage, std::size_t bytes) {
  c10::DataPtr fresh = kOnDevice->allocate(bytes);
  if (const std::size_t kept = std::min(bytes, storage.nbytes()); kept > 0) kOnDevice->copy_data(fresh.get(), storage.data(), kept);
  storage.set_data_ptr_noswap(std::move(fresh));
  storage.set_nbytes(bytes);
}

at::Tensor on_host(const at::Tensor& tensor) {
  if (!tensor.defined() || (tensor.is_cpu() && !is_pinned(tensor.data_ptr()))) return tensor;
  return at::from_blob(tensor.data_ptr(), tensor.sizes(), tensor.strides(), at::TensorOptions().dtype(tensor.scalar_type()));
}

double over_pcie_s(std::uint64_t bytes) { return model_scale * static_cast<double>(bytes) / kPcieBytesPerS; }
double in_device_memory_s(std::uint64_t bytes) { return model_scale * static_cast<double>(bytes) / kMemoryBytesPerS; }

TORCH_LIBRARY_FRAGMENT(mock, m) {
  c10::SetAllocator(kDeviceType, kOnDevice);
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  device_chosen = true;
  m.def("stray_queries", [] { return stray_queries.load(); });
  m.def("fail_pinning", [] { pinning_fails = true; });
  m.def("work", [](double seconds) { enqueue(current_stream(), seconds, [] {}); });
  m.def("scale", [](double bytes_per_byte) { model_scale = bytes_per_byte; });
  m.def("stream_time", [] { return end_of(current_stream()).time_s; });
  m.def("waits", [] { return static_cast<std::int64_t>(waits_of_this_thread()); });
  m.def("ignore_waits", [](std::int64_t stream) { ignore_waits_of(static_cast<int>(stream)); });
  m.def("leave_free", [](std::int64_t bytes) { kOnDevice->leave_free(static_cast<std::size_t>(bytes)); });
  m.def("take_device_peak", [] { return kOnDevice->take_peak(); });
  m.def("take_pinned_peak", [] { return kPinned->take_peak(); });
}

}  // namespace diloco::mock
