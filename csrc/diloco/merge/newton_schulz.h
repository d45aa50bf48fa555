// The isotropic merge (merge/iso.h) by five Newton-Schulz iterations. They need only matrix products and tolerate 16 bits, so they suit
// tensor cores. On a CPU they take almost five times the operations, and serve to replay event logs of IsoVersion::kNewtonSchulz.
#pragma once

#include "diloco/base/parallel.h"
#include "diloco/fragment/merge_kinds.h"

namespace diloco {

// One iteration is X <- a X + (b G + c G G) X with G = X transpose(X). The coefficients are Muon's: after five iterations,
// singular values of at least 1/500 of the Frobenius norm lie between 0.68 and 1.21, and smaller ones below.
inline constexpr int kIsoIterations = 5;
inline constexpr float kIsoA = 3.4445F, kIsoB = -4.7750F, kIsoC = 2.0315F;

// Like Isotropic::apply(). Stored captures depend on every rounding in it.
void newton_schulz(float* values, const MatrixStack& stack, float gain, const Parallel& parallel);

}  // namespace diloco
