#include "diloco/torch/device/device_adoption.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>

#include <cstring>
#include <optional>

#include "diloco/torch/ops/operators.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {
namespace {

enum Array : std::int64_t { kNext, kSent, kAnchor, kArrays };

}  // namespace

AdoptionRoom DeviceAdoption::room(std::int64_t numel) {
  for (current_ = 0; current_ < rooms_.size(); ++current_) {
    if (!rooms_[current_].used || streams_->passed(rooms_[current_].used)) break;
  }
  if (current_ == rooms_.size()) rooms_.emplace_back();
  Room& room = rooms_[current_];
  if (room.numel < numel) {
    room.numel = numel;
    room.host = streams_->host_bytes(kArrays * numel * 4).view(at::kFloat);
    streams_->on_side([&] { room.device = at::empty({kArrays * numel}, at::TensorOptions().device(streams_->device()).dtype(at::kFloat)); });
  }
  auto* values = static_cast<float*>(room.host.data_ptr());
  return {values + kNext * room.numel, values + kSent * room.numel};
}

void DeviceAdoption::adopt(std::span<const Piece> pieces, AdoptFormula formula, float blend_alpha, bool sent) {
  const at::NoGradGuard no_grad;
  Room& room = rooms_.at(current_);
  const bool anchored = formula == AdoptFormula::kRebase;
  const bool with_sent = anchored && sent;
  std::vector<at::Tensor> parameters, anchors, next, was_sent;
  std::int64_t numel = 0;
  auto* host = static_cast<float*>(room.host.data_ptr());
  for (const Piece& piece : pieces) {
    const std::int64_t n = piece.parameter.numel();
    if (anchored && n > 0) {
      std::memcpy(host + kAnchor * room.numel + piece.offset, piece.anchor, static_cast<std::size_t>(n) * sizeof(float));
    }
    parameters.push_back(piece.parameter.detach());
    next.push_back(room.device.narrow(0, kNext * room.numel + piece.offset, n));
    was_sent.push_back(room.device.narrow(0, kSent * room.numel + piece.offset, n));
    anchors.push_back(room.device.narrow(0, kAnchor * room.numel + piece.offset, n));
    numel = std::max(numel, piece.offset + n);
  }
  const auto upload = [&](Array array) {
    const std::int64_t at = array * room.numel;
    room.device.narrow(0, at, numel).copy_(room.host.narrow(0, at, numel), /*non_blocking=*/true);
  };
  streams_->on_side([&] {
    upload(kNext);
    if (with_sent) upload(kSent);
    if (anchored) upload(kAnchor);
    streams_->side_follows_current();
    operator_of<ops::fragment_adopt>("fragment_adopt")
        .call(parameters, anchors, next, with_sent ? std::optional<at::TensorList>(was_sent) : std::nullopt,
              formula_name(formula), blend_alpha, std::nullopt);
    room.used = streams_->mark();
    streams_->current_follows(room.used);
  });
}

}  // namespace diloco
