// One parameter tensor seen as a row of f32 values in logical (row-major) order, whatever its dtype, strides or device.
// That order is the one on the wire, so a channels_last learner and a contiguous one agree, and strides are kept.
//
// Functions write into the tensor itself, never into a copy of it, and record no gradient. Contiguous f32 tensors on
// the CPU go to the kernels directly; everything else passes through `scratch`. The GIL need not be held.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "diloco/fragment/layout.h"
#include "diloco/fragment/plan.h"
#include "diloco/learner/parameter_store.h"

namespace diloco {

// The layout's element type. Throws ConfigError naming the parameter if it is not a real floating type we carry.
Dtype dtype_of(const at::Tensor& tensor, const std::string& name);

inline kernels::Precision precision_of(const at::Tensor& tensor) {
  if (tensor.scalar_type() == at::kBFloat16) return kernels::Precision::kBf16;
  return tensor.scalar_type() == at::kHalf ? kernels::Precision::kF16 : kernels::Precision::kF32;
}

// Work space for tensors that cannot be handed to a kernel in place; grows to the largest one and stays.
using Scratch = std::vector<float>;

void read_tensor(const at::Tensor& tensor, float* out);
// The tensor's own memory if it is contiguous f32 on the CPU, else null.
float* dense_f32(const at::Tensor& tensor);
// out <- encode(anchor - tensor). True if all that it decodes to is finite.
bool diff_tensor(const at::Tensor& tensor, const float* anchor, Codec codec, const Loss& loss, std::byte* out, Scratch* scratch);
// See kernels.h adopt_*: tensor <- formula(next, tensor, anchor, sent); anchor <- next.
void adopt_tensor(const at::Tensor& tensor, const NewValues& values, float* anchor, Scratch* scratch);

}  // namespace diloco
