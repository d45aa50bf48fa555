// The streams of a device as staging uses them: the current one, where the training is queued, and one of its own beside it.
// Real ones come from torch, device-neutral; tests record what is asked of theirs.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <memory>

namespace diloco {

class DeviceStreams {
 public:
  virtual ~DeviceStreams() = default;
  virtual at::Device device() const = 0;
  // Host memory that the device can read and write while the host does something else (page-locked); ordinary memory, with one
  // warning, where there is no more of that.
  virtual at::Tensor host_bytes(std::int64_t bytes) = 0;
  // Runs `queue` with the side stream as the current one. Inside, the current stream still means that of the training.
  virtual void on_side(const std::function<void()>& queue) = 0;
  // What is queued on the side stream from now on comes after what the current stream has now. Inside on_side(), as the next.
  virtual void side_follows_current() = 0;
  // A point on the side stream, behind what it has now.
  virtual std::shared_ptr<void> mark() = 0;
  // What is queued on the current stream from now on comes after that point. The host does not wait.
  virtual void current_follows(const std::shared_ptr<void>& mark) = 0;
  // Whether the device has come past that point.
  virtual bool passed(const std::shared_ptr<void>& mark) = 0;
  // The host waits for that point, and for nothing else of the device.
  virtual void wait(const std::shared_ptr<void>& mark) = 0;
};

std::shared_ptr<DeviceStreams> streams_of(const at::Device& device);

}  // namespace diloco
