// The fixed ring of buffers through which parameters pass between a device and the host. A slab is an array of f32 on the device and
// one of the same size in pinned host memory. torch/device/ implements this with streams and events, and orders all that is queued
// for one slab. The caller sees to it that one thread at a time queues work for a slab.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <string>

namespace diloco {

namespace kernels::cuda {
class Launcher;
}

// Elements [first, first + count) of a tensor of the store, in logical order, and their place in a slab.
struct Stretch {
  std::uint32_t tensor = 0;
  std::uint64_t first = 0, count = 0, offset = 0;
};

class DeviceSlabs {
 public:
  virtual ~DeviceSlabs() = default;

  virtual std::string device_name() const = 0;
  virtual std::size_t count() const = 0;
  virtual std::uint64_t elements() const = 0;  // of each slab; a multiple of kernels::kBlock
  virtual float* host(std::size_t slab) = 0;
  virtual void bind_thread() = 0;  // makes the device that of the calling thread, for good

  // The training thread queues these on its stream, and waits for nothing.
  virtual void gather(std::size_t slab, std::span<const Stretch> stretches) = 0;             // slab <- parameters
  virtual void apply(std::size_t slab, std::span<const Stretch> stretches, float keep) = 0;  // parameters <- keep * parameters + slab

  // Any thread queues these, in order, on one stream beside the training. They move the first `elements` of the slab.
  virtual void download(std::size_t slab, std::uint64_t elements) = 0;
  virtual void upload(std::size_t slab, std::uint64_t elements) = 0;

  // The calling thread waits for the slab's last gather() or apply(), or for its last download(), upload() or launch().
  virtual void await_use(std::size_t slab) = 0;
  virtual void await_transfer(std::size_t slab) = 0;

  // ---- for our kernels ----

  virtual float* device(std::size_t slab) = 0;
  // Queues kernels that use the slab, in order with the transfers. Throws std::runtime_error with the reason if they cannot run.
  virtual void launch(std::size_t slab, const std::function<void(kernels::cuda::Launcher&)>& kernels) = 0;
  // As upload(), from any host memory to `offset` in the slab. Unless that memory is pinned, the calling thread copies it and waits.
  virtual void upload_from(std::span<const float> values, std::size_t slab, std::uint64_t offset) = 0;
  // Pins whole pages while the result lives. A forked child does not have them. Throws std::runtime_error with the reason.
  virtual std::shared_ptr<void> pin(std::span<std::byte> pages) = 0;
};

}  // namespace diloco
