// The operator diloco::isotropic(matrices, gain): the isotropic merge's rule (merge/iso.h) on a mean pseudo-gradient.
//
// `matrices` is f32, and a stack if it has three dimensions. The result is new and contiguous.
#pragma once

#include <ATen/core/Tensor.h>

#include "diloco/merge/iso_plan.h"

namespace diloco::ops {

// The body on the CPU, which has the syncer's bits.
at::Tensor isotropic(const at::Tensor& matrices, double gain);
// The body on every other device: Newton-Schulz iterations (merge/newton_schulz.h) by the device's own batched products in f32. It does
// not wait for the device.
at::Tensor isotropic_by_torch(const at::Tensor& matrices, double gain);
// What a merge does with its contiguous mean, in place. On an accelerator the products are in f16, so they run on tensor cores.
void merge_isotropically(const at::Tensor& mean, const MatrixStack& stack, IsoFactors factors);

}  // namespace diloco::ops
