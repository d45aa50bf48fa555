#include "diloco/torch/parameter_store.h"

#include <ATen/DeviceAccelerator.h>
#include <ATen/ops/empty.h>
#include <c10/core/DeviceGuard.h>

#include <algorithm>

#include "diloco/base/errors.h"
#include "diloco/fragment/buffers.h"
#include "diloco/torch/buffer_rules.h"
#include "diloco/torch/device/torch_slabs.h"

namespace diloco {
namespace {

at::Tensor rows_of_tensor(const at::Tensor& tensor, const std::optional<Rows>& rows) {
  if (!rows || (tensor.dim() == 0 && rows->count == 1)) return tensor;
  return (tensor.dim() == 0 ? tensor.detach().unsqueeze(0) : tensor.detach()).narrow(0, rows->first, rows->count);
}

}  // namespace

TorchParameterStore::TorchParameterStore(std::vector<NamedParameter> parameters, std::uint64_t ring_bytes, bool with_kernels) {
  append(std::move(parameters));
  make_ring(ring_bytes, with_kernels);
}

void TorchParameterStore::make_ring(std::uint64_t ring_bytes, bool with_kernels) {
  const auto first =
      std::ranges::find_if(tensors_, [](const Given& one) { return at::accelerator::isAccelerator(one.tensor.device().type()); });
  if (slabs_ || ring_bytes == 0 || first == tensors_.end()) return;
  device_ = first->tensor.device();
  slabs_ = make_slabs(*device_, ring_bytes, layout_.numel(), with_kernels, [this](std::uint32_t tensor) { return checked(tensor); });
}

void TorchParameterStore::append(std::vector<NamedParameter> parameters) {
  Layout layout = layout_;
  for (auto& parameter : parameters) {
    layout.tensors.push_back({parameter.name, rows_of_tensor(parameter.tensor, parameter.rows).sizes().vec(),
                              dtype_of(parameter.tensor, parameter.name), std::move(parameter.aliases),
                              !parameter.buffer_dtype.empty(), parameter.buffer_dtype});
  }
  check_layout(layout);
  layout_ = std::move(layout);
  for (const auto& parameter : parameters) tensors_.push_back({parameter.tensor, parameter.tensor.sizes().vec(), parameter.rows});
}

at::Tensor TorchParameterStore::checked(std::uint32_t tensor) const {
  const auto& [found, shape, rows] = tensors_.at(tensor);
  const TensorSpec& spec = layout_.tensors[tensor];
  if (!std::equal(shape.begin(), shape.end(), found.sizes().begin(), found.sizes().end()) ||
      dtype_of(found, spec.name) != spec.dtype) {
    throw ConfigError("parameter '" + spec.name + "' was " + dtype_name(spec.dtype) + " " + shape_text(shape) +
                      " when it was handed over and is " + dtype_name(dtype_of(found, spec.name)) + " " +
                      shape_text(found.sizes().vec()) + " now. Convert the model first, then wrap the optimizer.");
  }
  return rows_of_tensor(found, rows);
}

at::Tensor TorchParameterStore::view(const TensorRows& slice) const { return rows_of_tensor(checked(slice.tensor), slice.rows); }

void TorchParameterStore::read(const TensorRows& slice, float* out) { read_tensor(view(slice), out); }

float* TorchParameterStore::dense(std::uint32_t tensor) {
  return on_device(tensor) ? nullptr : dense_f32(checked(tensor));
}

bool TorchParameterStore::on_device(std::uint32_t tensor) {
  return slabs_ != nullptr && tensors_.at(tensor).tensor.device() == device_;
}

bool TorchParameterStore::diff(const TensorRows& slice, const float* anchor, Codec codec, const Loss& loss, std::byte* out) {
  return diff_tensor(view(slice), anchor, codec, loss, out, &scratch_);
}

void TorchParameterStore::adopt(const TensorRows& slice, const NewValues& values, float* anchor) {
  adopt_tensor(view(slice), values, anchor, &scratch_);
}

ParameterStore::BufferAdoption TorchParameterStore::begin_buffer_adoption(const TensorRows& slice) {
  const at::Tensor buffer = view(slice);
  const bool verbatim = is_verbatim(layout_.tensors[slice.tensor]), pinned = on_device(slice.tensor);
  return [buffer, verbatim, pinned, local = buffer.clone()](const float* next, const float* since) {
    const c10::DeviceGuard on(buffer.device());
    const auto uploaded = [&](const float* values) {
      const at::Tensor host = at::empty(buffer.sizes(), at::TensorOptions().dtype(at::kFloat).pinned_memory(pinned));
      std::copy_n(values, host.numel(), static_cast<float*>(host.data_ptr()));
      return host.to(buffer.device(), at::kFloat, /*non_blocking=*/pinned);
    };
    buffer.copy_(since != nullptr ? rebased_buffer(local, uploaded(next), uploaded(since), verbatim) : uploaded(next));
  };
}

}  // namespace diloco
