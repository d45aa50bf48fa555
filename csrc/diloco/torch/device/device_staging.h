// Staging of tensors on a device, so that neither host nor device stands still for it:
//
//   begin()   after a step: on a side stream anchors come in from the host; then, behind the step, one fused kernel makes the payload
//             (difference, cast, gather), and the payload goes out to page-locked memory. The host only queues. The stream of
//             the training follows the kernel, which reads what the next step will write; it waits for no transfer.
//   finish()  after the next step: the host waits for the side stream, which is a step behind by then, and takes the payload.
//
// Anchors stay in host memory. On the device there is room for one fragment, its anchor and its payload, and as much in
// page-locked memory, made for the largest and kept. Training thread only.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "diloco/fragment/plan.h"
#include "diloco/torch/device/device_streams.h"

namespace diloco {

class DeviceStaging {
 public:
  struct Piece {
    at::Tensor parameter;
    const float* anchor = nullptr;  // dense, on the host; read before begin() returns
    Codec codec = Codec::kF32;
    std::uint64_t byte_offset = 0;  // in `out`
  };

  explicit DeviceStaging(std::shared_ptr<DeviceStreams> streams) : streams_(std::move(streams)) {}

  // `out` is written by finish() and must live until then; between its pieces it stays as it is.
  void begin(std::span<const Piece> pieces, std::span<std::byte> out);
  void finish();
  bool under_way() const { return !payloads_.empty(); }

 private:
  struct Payload {
    at::Tensor host;
    std::vector<std::pair<std::uint64_t, std::uint64_t>> parts;  // offset and bytes
    std::span<std::byte> out;
  };
  // Memory for one fragment; a further one that is under way at the same time gets its own.
  struct Room {
    at::Tensor host_anchor, host_payload, anchor, payload;
  };
  Room& room(std::int64_t numel, std::int64_t bytes);

  std::shared_ptr<DeviceStreams> streams_;
  std::vector<Room> rooms_;
  std::vector<Payload> payloads_;
  std::shared_ptr<void> done_;
};

}  // namespace diloco
