#include "diloco/torch/tensor_access.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/from_blob.h>
#include <c10/core/ScalarType.h>

#include "diloco/base/errors.h"
#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"

namespace diloco {
namespace {

bool kernels_can_use(const at::Tensor& tensor) {
  return tensor.scalar_type() == at::kFloat && tensor.is_cpu() && tensor.is_contiguous() && !tensor.is_neg();
}

at::Tensor view_of(const float* values, const at::Tensor& like) {
  return at::from_blob(const_cast<float*>(values), like.sizes(), at::TensorOptions().dtype(at::kFloat));
}

// Pointer to the values as contiguous f32: the tensor's own memory if it is that already, else a copy in `scratch`.
// Valid until the tensor or the scratch is next touched.
float* as_f32(const at::Tensor& tensor, Scratch* scratch) {
  if (tensor.numel() == 0) return nullptr;
  if (kernels_can_use(tensor)) return static_cast<float*>(tensor.data_ptr());
  const auto numel = static_cast<std::size_t>(tensor.numel());
  if (scratch->size() < numel) scratch->resize(numel);
  read_tensor(tensor, scratch->data());
  return scratch->data();
}

}  // namespace

Dtype dtype_of(const at::Tensor& tensor, const std::string& name) {
  switch (tensor.scalar_type()) {
    case at::kFloat: return Dtype::kF32;
    case at::kBFloat16: return Dtype::kBf16;
    case at::kHalf: return Dtype::kF16;
    case at::kDouble: return Dtype::kF64;
    default:
      throw ConfigError("parameter '" + name + "' has dtype " + c10::toString(tensor.scalar_type()) +
                        "; expected float32, bfloat16, float16 or float64. Leave it out of the optimizer, or freeze it.");
  }
}

void read_tensor(const at::Tensor& tensor, float* out) {
  if (tensor.numel() == 0) return;
  const at::NoGradGuard no_grad;
  view_of(out, tensor).copy_(tensor);
}

float* dense_f32(const at::Tensor& tensor) {
  return kernels_can_use(tensor) ? static_cast<float*>(tensor.data_ptr()) : nullptr;
}

bool diff_tensor(const at::Tensor& tensor, const float* anchor, Codec codec, const Loss& loss, std::byte* out, Scratch* scratch) {
  const float* local = as_f32(tensor, scratch);
  return encode_checked(codec, {anchor, local, loss.residual, loss.left, precision_of(tensor), loss.coarseness}, loss.at,
                        static_cast<std::uint64_t>(tensor.numel()), loss.seed, out);
}

void adopt_tensor(const at::Tensor& tensor, const NewValues& values, float* anchor, Scratch* scratch) {
  float* local = as_f32(tensor, scratch);
  adopt_values(values, anchor, local, static_cast<std::uint64_t>(tensor.numel()), precision_of(tensor));
  if (tensor.numel() == 0 || kernels_can_use(tensor)) return;
  const at::NoGradGuard no_grad;
  tensor.copy_(view_of(local, tensor));
}

}  // namespace diloco
