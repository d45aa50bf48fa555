// IEEE half precision. No round uses it, but a model file may have it.
#pragma once

#include <bit>
#include <cmath>
#include <cstdint>

namespace diloco {

// Rounds a value that is not NaN to the nearest even one, as torch does.
inline std::uint16_t float16_bits(float value) {
  const float size = std::abs(value);
  const auto bits = std::bit_cast<std::uint32_t>(size);
  std::uint32_t half = 0x7c00;  // infinity
  if (size < 0x1p-14F) {
    half = std::bit_cast<std::uint32_t>(size + 0.5F) & 0x7ff;  // The sum's last place is that of a subnormal half.
  } else if (size < 0x1p16F) {
    half = (bits - ((127U - 15U) << 23) + 0xfff + ((bits >> 13) & 1)) >> 13;
  }
  return static_cast<std::uint16_t>(half | (std::signbit(value) ? 0x8000U : 0U));
}

}  // namespace diloco
