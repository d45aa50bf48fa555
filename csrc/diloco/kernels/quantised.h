// Passes over quantised tensors that never store the decoded values. The formats and the rules are those of kernels.h, and the bits are
// those of dequantise() followed by the plain pass.
#pragma once

#include "diloco/kernels/kernels.h"

namespace diloco::kernels {

// out <- base + what `in` decodes to. `out` may be `base`.
void dequantise_onto(const float* base, Quantiser kind, const std::byte* in, std::uint64_t n, float* out);

// adopt_rebase() with next = anchor + change, where `change` and `sent` are of the same kind.
void rebase_quantised(Quantiser kind, const std::byte* change, const std::byte* sent, float* anchor, float* local, std::uint64_t n);

// True if the scales alone show that all values are finite. They do unless one of them is 2^120 or more.
bool surely_finite(Quantiser kind, const std::byte* in, std::uint64_t n);

}  // namespace diloco::kernels
