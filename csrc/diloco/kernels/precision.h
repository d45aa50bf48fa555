// The arithmetic on one element of a 16-bit parameter, which the CPU kernels and the CUDA kernels share. Precision in kernels.h has the
// rules. Choices are made on integers, because g++ does not vectorise a choice between floating-point operations.
#pragma once

#include <bit>
#include <cstdint>

#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"

namespace diloco::kernels {

// Sizes order as these bits do, with Inf and NaN last.
DILOCO_INLINE std::int32_t size_bits(float value) { return std::bit_cast<std::int32_t>(value) & 0x7fffffff; }

DILOCO_INLINE float with_sign_of(float value, std::int32_t size) {
  return std::bit_cast<float>((std::bit_cast<std::int32_t>(value) & ~0x7fffffff) | size);
}

// The distance between the two 16-bit numbers around a value.
DILOCO_INLINE float spacing(Precision precision, float value) {
  const bool bf16 = precision == Precision::kBf16;
  const std::int32_t power = size_bits(value) & 0x7f800000, least_normal = size_bits(bf16 ? 0x1p-126F : 0x1p-14F);
  return std::bit_cast<float>(power > least_normal ? power : least_normal) * (bf16 ? 0x1p-7F : 0x1p-10F);
}

// What a parameter holds once the value is copied into it, which rounds to nearest even.
DILOCO_INLINE float held_as(Precision precision, float value) {
  if (precision == Precision::kF32) return value;
  if (precision == Precision::kBf16) return bf16_value(bf16_bits(value));
  constexpr std::int32_t kInfinity = 0x7f800000;
  const std::int32_t size = size_bits(value), in_range = -static_cast<std::int32_t>(size < size_bits(65520.0F));
  const float large = spacing(precision, value) * 0x1p23F;  // The last place of a sum with it is that of f16.
  const std::int32_t rounded = size_bits((std::bit_cast<float>(size) + large) - large);
  return with_sign_of(value, (rounded & in_range) | ((size > kInfinity ? size : kInfinity) & ~in_range));
}

// Rounds base - after to 16 bits, for an adoption that turns the displacement `before` into `after`. If the nearest value undid the
// shortening of a displacement, the learner would send that displacement in every round. The other neighbour is taken then.
DILOCO_INLINE float displaced(Precision precision, float base, float before, float after) {
  const float exact = base - after, nearest = held_as(precision, exact);
  const std::int32_t shorter = -static_cast<std::int32_t>(size_bits(after) < size_bits(before));
  const std::int32_t same_side = ~(std::bit_cast<std::int32_t>(after) ^ std::bit_cast<std::int32_t>(before)) >> 31;
  const std::int32_t undone = -static_cast<std::int32_t>(size_bits(base - nearest) >= size_bits(before));
  return held_as(precision, nearest + with_sign_of(after, size_bits(spacing(precision, exact)) & shorter & same_side & undone));
}

DILOCO_INLINE float blended(Precision precision, float next, float alpha, float local) {
  if (precision == Precision::kF32) return next + alpha * (local - next);
  const float base = held_as(precision, next);
  return displaced(precision, base, base - local, alpha * (base - local));
}

DILOCO_INLINE float rebased(Precision precision, float next, float sent, float anchor, float local) {
  const float moved = held_as(precision, anchor) - local;
  if (precision == Precision::kF32) return next - (moved - sent);
  return displaced(precision, held_as(precision, next), moved, moved - sent);
}

// Calls body(precision, i) for all i below n. Each precision has a loop of its own, in which it is a constant.
template <typename Body>
DILOCO_INLINE void each_in_16_bits(Precision precision, std::uint64_t n, const Body& body) {
  if (precision == Precision::kBf16) {
    for (std::uint64_t i = 0; i < n; ++i) body(Precision::kBf16, i);
  } else {
    for (std::uint64_t i = 0; i < n; ++i) body(Precision::kF16, i);
  }
}

}  // namespace diloco::kernels
