// The operator diloco::isotropic(matrices, gain): the isotropic merge's rule (merge/iso.h) on a mean pseudo-gradient.
//
// `matrices` is f32, of any shape that MatrixStack::of() describes. The result is new and contiguous.
#pragma once

#include <ATen/core/Tensor.h>

namespace diloco::ops {

// The body on the CPU, which has the syncer's bits.
at::Tensor isotropic(const at::Tensor& matrices, double gain);
// The body on every other device: the same iterations by the device's own batched products, which round differently. It does
// not wait for the device.
at::Tensor isotropic_by_torch(const at::Tensor& matrices, double gain);

}  // namespace diloco::ops
