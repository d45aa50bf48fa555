// The isotropic merge's rule (merge/iso.h) on a mean pseudo-gradient that is a torch tensor in f32.
#pragma once

#include <ATen/core/Tensor.h>

#include "diloco/merge/iso_plan.h"

namespace diloco::ops {

// Returns the result of Newton-Schulz iterations (merge/newton_schulz.h), by the device's own batched products in `of_products`. It does
// not wait for the device.
at::Tensor iterated(const at::Tensor& matrices, const MatrixStack& stack, IsoFactors factors, at::ScalarType of_products);
// What a merge does with its contiguous mean, in place. On an accelerator the products are in f16, so they run on tensor cores.
void merge_isotropically(const at::Tensor& mean, const MatrixStack& stack, IsoFactors factors);

}  // namespace diloco::ops
