// Adoption by tensors on a device: what comes from the host goes there on a side stream while the step is still at work, and one
// fused kernel behind the step takes it. The host only queues.
//
// The memory for a fragment, on the device and page-locked on the host, is used again once the device has come past it; a further
// adoption before that gets its own. Training thread only.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "diloco/learner/parameter_store.h"
#include "diloco/torch/device/device_streams.h"

namespace diloco {

class DeviceAdoption {
 public:
  struct Piece {
    at::Tensor parameter;
    const float* anchor = nullptr;  // dense, on the host; read before adopt() returns
    std::int64_t offset = 0;        // of its values in the room
  };

  explicit DeviceAdoption(std::shared_ptr<DeviceStreams> streams) : streams_(std::move(streams)) {}

  // For the next adopt().
  AdoptionRoom room(std::int64_t numel);
  void adopt(std::span<const Piece> pieces, AdoptFormula formula, float blend_alpha, bool sent);

 private:
  struct Room {
    at::Tensor host, device;  // three arrays of `numel`: next, sent, anchor
    std::int64_t numel = 0;
    std::shared_ptr<void> used;  // null: never
  };

  std::shared_ptr<DeviceStreams> streams_;
  std::vector<Room> rooms_;
  std::size_t current_ = 0;
};

}  // namespace diloco
