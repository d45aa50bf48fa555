#include "diloco/torch/parameter_store.h"

#include <algorithm>

#include "diloco/base/errors.h"
#include "diloco/torch/ops/operators.h"

namespace diloco {

namespace {

// Null if no tensor is on a device that has our operators.
std::shared_ptr<DeviceStreams> streams_for(const std::vector<at::Tensor>& tensors) {
  for (const at::Tensor& tensor : tensors) {
    if (!tensor.is_cpu() && has_operators(tensor.device())) return streams_of(tensor.device());
  }
  return nullptr;
}

}  // namespace

TorchParameterStore::TorchParameterStore(std::vector<NamedParameter> parameters, std::shared_ptr<DeviceStreams> streams)
    : streams_(std::move(streams)) {
  append(std::move(parameters));
}

void TorchParameterStore::append(std::vector<NamedParameter> parameters) {
  Layout layout = layout_;
  for (auto& parameter : parameters) {
    const auto sizes = parameter.tensor.sizes();
    layout.tensors.push_back({parameter.name, {sizes.begin(), sizes.end()},
                              dtype_of(parameter.tensor, parameter.name), std::move(parameter.aliases)});
  }
  check_layout(layout);
  layout_ = std::move(layout);
  for (auto& parameter : parameters) tensors_.push_back(std::move(parameter.tensor));
  if (!streams_) streams_ = streams_for(tensors_);
  if (!streams_ || staging_) return;
  staging_.emplace(streams_);
  adoption_.emplace(streams_);
}

const at::Tensor& TorchParameterStore::checked(std::uint32_t tensor) const {
  const at::Tensor& found = tensors_.at(tensor);
  const TensorSpec& spec = layout_.tensors[tensor];
  if (!std::equal(spec.shape.begin(), spec.shape.end(), found.sizes().begin(), found.sizes().end()) ||
      dtype_of(found, spec.name) != spec.dtype) {
    throw ConfigError("parameter '" + spec.name + "' was " + dtype_name(spec.dtype) + " " + shape_text(spec.shape) +
                      " when it was handed over and is " + dtype_name(dtype_of(found, spec.name)) + " " +
                      shape_text(found.sizes().vec()) + " now. Convert the model first, then wrap the optimizer.");
  }
  return found;
}

at::Tensor TorchParameterStore::view(const TensorRows& slice) const {
  const at::Tensor& whole = checked(slice.tensor);
  return slice.rows ? whole.detach().narrow(0, slice.rows->first, slice.rows->count) : whole;
}

void TorchParameterStore::read(const TensorRows& slice, float* out) { read_tensor(view(slice), out); }

float* TorchParameterStore::dense(std::uint32_t tensor) {
  return on_device(tensor) ? nullptr : dense_f32(checked(tensor));
}

bool TorchParameterStore::on_device(std::uint32_t tensor) {
  return streams_ != nullptr && tensors_.at(tensor).device() == streams_->device();
}

bool TorchParameterStore::diff(const TensorRows& slice, const float* anchor, Codec codec, const Loss& loss, std::byte* out) {
  return diff_tensor(view(slice), anchor, codec, loss, out, &scratch_);
}

void TorchParameterStore::adopt_overwrite(const TensorRows& slice, const float* next, float* anchor) {
  adopt_overwrite_tensor(view(slice), next, anchor, &scratch_);
}

void TorchParameterStore::adopt_blend(const TensorRows& slice, const float* next, float alpha, float* anchor) {
  adopt_blend_tensor(view(slice), next, alpha, anchor, &scratch_);
}

void TorchParameterStore::adopt_rebase(const TensorRows& slice, const float* next, const float* sent, float* anchor) {
  adopt_rebase_tensor(view(slice), next, sent, anchor, &scratch_);
}

void TorchParameterStore::queue_diffs(std::span<const QueuedDiff> diffs, std::span<std::byte> out) {
  std::vector<DeviceStaging::Piece> pieces;
  for (const QueuedDiff& one : diffs) pieces.push_back({view(one.slice), one.anchor, one.codec, one.byte_offset});
  staging_->begin(pieces, out);
}

void TorchParameterStore::finish_diffs() { staging_->finish(); }

AdoptionRoom TorchParameterStore::adoption_room(std::uint64_t numel) { return adoption_->room(static_cast<std::int64_t>(numel)); }

void TorchParameterStore::queue_adoption(std::span<const QueuedAdoption> adoptions, AdoptFormula formula, float blend_alpha,
                                         bool sent) {
  std::vector<DeviceAdoption::Piece> pieces;
  for (const QueuedAdoption& one : adoptions) pieces.push_back({view(one.slice), one.anchor, static_cast<std::int64_t>(one.offset)});
  adoption_->adopt(pieces, formula, blend_alpha, sent);
}

}  // namespace diloco
