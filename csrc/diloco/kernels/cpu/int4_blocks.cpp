#include "diloco/kernels/int4_blocks.h"

#include <algorithm>
#include <array>
#include <cstdint>

#ifdef __x86_64__
#include <immintrin.h>
#endif

#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

constexpr std::size_t kGroups = kBlock / kGroup, kCodeBytes = kGroup / 2;

DILOCO_INLINE const std::byte* codes_of(const std::byte* block, std::size_t group) { return block + 2 * kGroups + group * kCodeBytes; }

// A scale has 8 digits and a code at most 3, so the block's squares have 2 * (8 + 3) + 12 digits and two more for each step between the
// scales' exponents. While those fit into a double, no sum is rounded, and the order of the terms does not matter.
DILOCO_INLINE bool sums_are_exact(const std::byte* block) {
  constexpr int kMostSteps = (53 - 34) / 2, kHugeExponent = 247;
  std::int16_t least = kHugeExponent, most = 0;
  for (std::size_t group = 0; group < kGroups; ++group) {
    const auto magnitude = static_cast<std::int16_t>(load<std::uint16_t>(block + 2 * group) & 0x7fff);
    const auto exponent = static_cast<std::int16_t>(magnitude >> 7);
    least = std::min<std::int16_t>(least, magnitude == 0 ? kHugeExponent : exponent);
    most = std::max(most, exponent);
  }
  return most < kHugeExponent && most - least <= kMostSteps;
}

DILOCO_CLONES
double exact_squares(const std::byte* block) {
  double sum = 0.0;
  for (std::size_t group = 0; group < kGroups; ++group) {
    // Each of the four codes in a 16-bit word is shifted to the top, and back with its sign.
    std::int16_t squares = 0;
    for (std::size_t at = 0; at < kCodeBytes; at += 2) {
      const auto word = load<std::uint16_t>(codes_of(block, group) + at);
      for (const int shift : {0, 4, 8, 12}) {
        const auto code = static_cast<std::int16_t>(static_cast<std::int16_t>(word << shift) >> 12);
        squares = static_cast<std::int16_t>(squares + code * code);
      }
    }
    const double scale = Bf16Element::load(block, group);
    sum += squares * (scale * scale);
  }
  return sum;
}

#ifdef __x86_64__
// NOLINTBEGIN(portability-simd-intrinsics)
// A group has only 16 different terms. They fill one register, from which each code picks its own.
template <bool kAdds>
[[gnu::target("avx512f")]] void pick_terms(const std::byte* block, float gain, float* sum) {
  constexpr std::size_t kLanes = 16;
  constexpr __mmask16 kAll = 0xffff;  // g++ 12 warns of the unmasked forms.
  const __m512 levels = _mm512_setr_ps(0, 1, 2, 3, 4, 5, 6, 7, -8, -7, -6, -5, -4, -3, -2, -1);
  for (std::size_t group = 0; group < kGroups; ++group, sum += kGroup) {
    const __m512 terms = gain * (levels * Bf16Element::load(block, group));
    look_ahead(codes_of(block, group), quantised_bytes(Quantiser::kInt4, kBlock));
    for (std::size_t at = 0; at < kCodeBytes; at += kLanes) {
      const __m512i codes = _mm512_maskz_cvtepu8_epi32(kAll, load<__m128i>(codes_of(block, group) + at));
      const __m512 low = _mm512_maskz_permutexvar_ps(kAll, codes, terms);
      const __m512 high = _mm512_maskz_permutexvar_ps(kAll, _mm512_maskz_srli_epi32(kAll, codes, 4), terms);
      _mm512_storeu_ps(sum + at, kAdds ? _mm512_loadu_ps(sum + at) + low : low);
      _mm512_storeu_ps(sum + at + kCodeBytes, kAdds ? _mm512_loadu_ps(sum + at + kCodeBytes) + high : high);
    }
  }
}
// NOLINTEND(portability-simd-intrinsics)
#endif

}  // namespace

std::optional<double> int4_block_squares(const std::byte* block) {
  return sums_are_exact(block) ? std::optional(exact_squares(block)) : std::nullopt;
}

bool int4_block_scaled([[maybe_unused]] const std::byte* block, [[maybe_unused]] float gain, [[maybe_unused]] bool adds,
                       [[maybe_unused]] float* sum) {
#ifdef __x86_64__
  if (__builtin_cpu_supports("avx512f")) {
    (adds ? pick_terms<true> : pick_terms<false>)(block, gain, sum);
    return true;
  }
#endif
  return false;
}

}  // namespace diloco::kernels
