#include "diloco/torch/device/device_streams.h"

#include <ATen/ops/empty.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/Exception.h>

namespace diloco {
namespace {

class TorchStreams final : public DeviceStreams {
 public:
  explicit TorchStreams(const at::Device& device)
      : device_(device), guard_(device.type()), side_(guard_.getStreamFromGlobalPool(device, false)) {}

  at::Device device() const override { return device_; }
  at::Tensor host_bytes(std::int64_t bytes) override {
    const auto options = at::TensorOptions().dtype(at::kByte);
    try {
      return at::empty({bytes}, options.pinned_memory(true));
    } catch (const c10::Error& error) {
      // Which torch reports as if the device had no memory left.
      TORCH_WARN_ONCE("diloco: ", bytes, " bytes of page-locked host memory cannot be had (the limit on locked memory, `ulimit -l`, "
                      "or of the container): copies to and from ", device_, " go through ordinary memory, and training waits for them. ",
                      error.what_without_backtrace());
      return at::empty({bytes}, options);
    }
  }
  void side_follows_current() override {
    c10::Event event(device_.type());
    event.record(training_);
    event.block(side_);
  }
  void on_side(const std::function<void()>& queue) override {
    training_ = guard_.getStream(device_);
    const c10::StreamGuard on(side_);
    queue();
  }
  std::shared_ptr<void> mark() override {
    auto event = std::make_shared<c10::Event>(device_.type());
    event->record(side_);
    return event;
  }
  void current_follows(const std::shared_ptr<void>& mark) override {
    static_cast<c10::Event*>(mark.get())->block(training_);
  }
  bool passed(const std::shared_ptr<void>& mark) override { return static_cast<c10::Event*>(mark.get())->query(); }
  void wait(const std::shared_ptr<void>& mark) override { static_cast<c10::Event*>(mark.get())->synchronize(); }

 private:
  const at::Device device_;
  const c10::impl::VirtualGuardImpl guard_;
  const c10::Stream side_;
  c10::Stream training_ = side_;  // the current one, outside on_side()
};

}  // namespace

std::shared_ptr<DeviceStreams> streams_of(const at::Device& device) { return std::make_shared<TorchStreams>(device); }

}  // namespace diloco
