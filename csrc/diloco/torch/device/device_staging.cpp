#include "diloco/torch/device/device_staging.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>

#include <cstring>
#include <utility>

#include "diloco/torch/ops/operators.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {

DeviceStaging::Room& DeviceStaging::room(std::int64_t numel, std::int64_t bytes) {
  const std::size_t index = payloads_.size();
  if (rooms_.size() <= index) rooms_.resize(index + 1);
  Room& room = rooms_[index];
  const auto on_device = at::TensorOptions().device(streams_->device());
  if (!room.anchor.defined() || room.anchor.numel() < numel) {
    room.host_anchor = streams_->host_bytes(numel * 4).view(at::kFloat);
    room.anchor = at::empty({numel}, on_device.dtype(at::kFloat));
  }
  if (!room.payload.defined() || room.payload.numel() < bytes) {
    room.host_payload = streams_->host_bytes(bytes);
    room.payload = at::empty({bytes}, on_device.dtype(at::kByte));
  }
  return room;
}

void DeviceStaging::begin(std::span<const Piece> pieces, std::span<std::byte> out) {
  const at::NoGradGuard no_grad;
  std::int64_t numel = 0;
  for (const Piece& piece : pieces) numel += piece.parameter.numel();
  if (numel == 0) return;
  const auto bytes = static_cast<std::int64_t>(out.size());
  Payload payload;
  payload.out = out;
  std::vector<at::Tensor> parameters, anchors;
  std::vector<std::int64_t> offsets, codecs;
  streams_->on_side([&] {
    Room& room = this->room(numel, bytes);
    auto* to = static_cast<float*>(room.host_anchor.data_ptr());
    std::int64_t at = 0;
    for (const Piece& piece : pieces) {
      const std::int64_t n = piece.parameter.numel();
      if (n > 0) std::memcpy(to + at, piece.anchor, static_cast<std::size_t>(n) * sizeof(float));
      parameters.push_back(piece.parameter.detach());
      anchors.push_back(room.anchor.narrow(0, at, n));
      offsets.push_back(static_cast<std::int64_t>(piece.byte_offset));
      codecs.push_back(static_cast<std::int64_t>(piece.codec));
      payload.parts.emplace_back(piece.byte_offset, codec_bytes(piece.codec, static_cast<std::uint64_t>(n)));
      at += n;
    }
    room.anchor.narrow(0, 0, numel).copy_(room.host_anchor.narrow(0, 0, numel), /*non_blocking=*/true);
    streams_->side_follows_current();
    at::Tensor made = room.payload.narrow(0, 0, bytes);
    operator_of<ops::fragment_diff>("fragment_diff").call(parameters, anchors, made, offsets, codecs);
    streams_->current_follows(streams_->mark());
    payload.host = room.host_payload.narrow(0, 0, bytes);
    payload.host.copy_(made, /*non_blocking=*/true);
    done_ = streams_->mark();
  });
  payloads_.push_back(std::move(payload));
}

void DeviceStaging::finish() {
  if (!under_way()) return;
  streams_->wait(done_);
  for (const Payload& payload : payloads_) {
    const auto* from = static_cast<const std::byte*>(payload.host.data_ptr());
    for (const auto& [offset, bytes] : payload.parts) std::memcpy(&payload.out[offset], from + offset, bytes);
  }
  payloads_.clear();
}

}  // namespace diloco
