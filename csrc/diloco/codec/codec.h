// Tensors and payloads to bytes and back, by codec. Payload bytes may be unaligned.
// Pure functions; the caller has checked that the arrays are as long as the layout says. A tensor may be encoded and decoded in
// pieces that begin at multiples of kernels::kBlock: the bytes are those of one call. What is not finite stays so in every
// codec: it decodes to Inf or NaN, and with it at most its block.
#pragma once

#include <cstddef>
#include <cstdint>

#include "diloco/fragment/plan.h"
#include "diloco/kernels/kernels.h"

namespace diloco {

// Values of f64 are read as f32.
constexpr kernels::Precision precision_of(Dtype dtype) {
  return dtype == Dtype::kBf16 ? kernels::Precision::kBf16 : dtype == Dtype::kF16 ? kernels::Precision::kF16 : kernels::Precision::kF32;
}

void encode(Codec codec, const float* in, std::uint64_t numel, std::byte* out);
void decode(Codec codec, const std::byte* in, std::uint64_t numel, float* out);
// out <- base + what `in` decodes to, each sum rounded to f32; `out` may be `base`. What a change to an image means, for who
// sends it and for who receives it.
void decode_onto(const float* base, Codec codec, const std::byte* in, std::uint64_t numel, float* out);
// A difference with what earlier ones left out, in one pass; f32 leaves nothing out. `at`: index in its tensor of the first
// element. `seed`: of stochastic rounding, which bf16 has (0: to nearest even).
void encode(Codec codec, const kernels::Values& values, std::uint64_t at, std::uint64_t numel, std::uint64_t seed, std::byte* out);

// The same. True if all that it decodes to is finite.
bool encode_checked(Codec codec, const kernels::Values& values, std::uint64_t at, std::uint64_t numel, std::uint64_t seed,
                    std::byte* out);

// What it decodes to is.
bool all_finite(Codec codec, const std::byte* in, std::uint64_t numel);

// The payload is byte for byte the fragment's dense f32 array: all of it is f32, and no tensor but the last has a size that
// is no multiple of 16.
bool is_dense(const PayloadLayout& layout);
// Padding between segments is part of the checksummed bytes: zero, so that equal tensors give equal payloads.
void clear_padding(const PayloadLayout& layout, std::byte* payload);
// Whole fragment between its dense f32 array (layout.numel elements) and a payload (layout.bytes). Padding is zeroed.
void encode_payload(const PayloadLayout& layout, const float* dense, std::byte* payload);
void decode_payload(const PayloadLayout& layout, const std::byte* payload, float* dense);

}  // namespace diloco
