// The elements to be encoded, some at a time, as a loop body that the encoders share. For kernels/ only.
#pragma once

#include <bit>
#include <cstdint>

#include "diloco/kernels/clones.h"
#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"

namespace diloco::kernels {

// x <- values [at, at + n). A constant n is for the vectoriser.
DILOCO_INLINE void load_values(const Values& values, std::uint64_t at, std::uint64_t n, float* __restrict x) {
  const float* anchor = values.anchor + at;
  if (values.local == nullptr) {
    for (std::uint64_t i = 0; i < n; ++i) x[i] = anchor[i];
  } else if (values.precision != Precision::kF32) {
    displacement(values.precision, anchor, values.local + at, n, reinterpret_cast<std::byte*>(x));
  } else if (const float* local = values.local + at; values.residual == nullptr) {
    for (std::uint64_t i = 0; i < n; ++i) x[i] = anchor[i] - local[i];
  } else {
    const float* residual = values.residual + at;
    for (std::uint64_t i = 0; i < n; ++i) x[i] = (anchor[i] - local[i]) + residual[i];
  }
  if ((values.local == nullptr || values.precision != Precision::kF32) && values.residual != nullptr) {
    const float* residual = values.residual + at;
    for (std::uint64_t i = 0; i < n; ++i) x[i] += residual[i];
  }
}

// The largest |x| as bits: they order as the numbers do, Inf and NaN above all, and an integer maximum vectorises.
DILOCO_INLINE std::int32_t largest_bits(const float* x, std::uint64_t n) {
  std::int32_t most = 0;
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::int32_t bits = std::bit_cast<std::int32_t>(x[i]) & 0x7fffffff;
    most = bits > most ? bits : most;
  }
  return most;
}

constexpr std::int32_t kInfBits = 0x7f800000;
constexpr std::uint16_t kNanScale = 0x7fc0;
constexpr std::uint16_t kHugeScale = 0x7b80;  // 2^120: with a smaller one, every code decodes to a finite value

DILOCO_INLINE bool is_finite(float value) { return (std::bit_cast<std::int32_t>(value) & 0x7fffffff) < kInfBits; }

// As bf16 bits; below the normal numbers 0, whose inverse is taken as 0.
DILOCO_INLINE std::uint16_t scale_bits(float scale) {
  const std::uint16_t bits = bf16_bits(scale);
  return bits < 0x0080u ? std::uint16_t{0} : bits >= 0x7f80u ? kNanScale : bits;
}
DILOCO_INLINE float inverse(float scale) { return scale > 0.0f ? 1.0f / scale : 0.0f; }

// To the nearest whole number, halves to even, of |x| < 2^22: the sum has no room for more.
DILOCO_INLINE std::int32_t nearest(float x) { return std::bit_cast<std::int32_t>(x + 0x1.8p23f) - 0x4b400000; }

// The scale and a code of int4 with a Coarseness above 0. With few different scales, they cost few bits too.
DILOCO_INLINE std::uint16_t coarse_scale(float largest, float mean_size, Coarseness coarseness) {
  const float least = largest / 7.0f, wanted = mean_size * (static_cast<float>(coarseness) / 8.0f);
  const std::uint16_t bits = scale_bits(wanted < least ? least : wanted < largest ? wanted : largest);
  const auto rounded = static_cast<std::uint16_t>((bits + 31u) & ~31u);
  return rounded < 0x7f80u ? rounded : kNanScale;
}
DILOCO_INLINE std::int32_t coarse_code(float steps, Coarseness coarseness) {
  const std::uint32_t bias = std::bit_cast<std::uint32_t>(0.5f - static_cast<float>(coarseness) / 128.0f);
  return static_cast<std::int32_t>(steps + std::bit_cast<float>(bias | (std::bit_cast<std::uint32_t>(steps) & 0x80000000u)));
}

// The finaliser of MurmurHash3: every bit of x changes every bit of the result with probability one half.
DILOCO_INLINE std::uint32_t mixed(std::uint32_t x) {
  x = (x ^ (x >> 16)) * 0x85ebca6bu;
  x = (x ^ (x >> 13)) * 0xc2b2ae35u;
  return x ^ (x >> 16);
}

// One of the two neighbours in bf16: the upper one if the 16 bits that are cut off are above 16 random ones.
DILOCO_INLINE std::uint16_t stochastic_bits(float value, std::uint64_t index, std::uint64_t seed) {
  const std::uint32_t high = static_cast<std::uint32_t>(index >> 32) * 0x9e3779b9u + static_cast<std::uint32_t>(seed >> 32);
  const std::uint32_t random = mixed(mixed(static_cast<std::uint32_t>(index) + static_cast<std::uint32_t>(seed)) ^ high);
  const std::uint32_t rounded = (std::bit_cast<std::uint32_t>(value) + (random & 0xffffu)) >> 16;
  return is_finite(value) ? static_cast<std::uint16_t>(rounded) : bf16_bits(value);
}

}  // namespace diloco::kernels
