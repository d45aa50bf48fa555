// Vectors of 8 elements for loops of which g++ 12 makes a tangle. Wider ones would be taken apart in memory where the machine has
// none, and where it has, memory is what the loops wait for. For kernels/ only.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "diloco/kernels/clones.h"

namespace diloco::kernels {

constexpr std::uint64_t kWidth = 8;
typedef float Floats __attribute__((vector_size(4 * kWidth)));
typedef std::uint32_t Words __attribute__((vector_size(4 * kWidth)));
typedef std::int32_t Magnitudes __attribute__((vector_size(4 * kWidth)));  // of values without their sign, which order like these
typedef std::uint16_t Halves __attribute__((vector_size(4 * kWidth)));  // twice as many

constexpr std::uint32_t kMagnitude = 0x7fffffffu;
constexpr std::uint32_t kF32Inf = 0x7f800000u;
constexpr std::uint32_t kRoundsToInf = 0x7f7f8000u;  // the least magnitude that is Inf in bf16

template <typename Vector>
DILOCO_INLINE Vector load(const void* from) {
  Vector vector;
  std::memcpy(&vector, from, sizeof(vector));
  return vector;
}
template <typename Vector>
DILOCO_INLINE void store(Vector vector, void* to) {
  std::memcpy(to, &vector, sizeof(vector));
}

// The elements kAt of the two vectors, which are numbered through.
template <int... kAt, typename Vector>
DILOCO_INLINE Vector shuffled(Vector first, Vector second) {
#if __has_builtin(__builtin_shufflevector)
  return __builtin_shufflevector(first, second, kAt...);
#else
  return __builtin_shuffle(first, second, decltype(first == second){kAt...});
#endif
}

DILOCO_INLINE void transpose_4x4(const float* in, std::size_t in_stride, float* out, std::size_t out_stride) {
  using Four = float __attribute__((vector_size(16)));
  const auto low = [](Four x, Four y) { return shuffled<0, 4, 1, 5>(x, y); };
  const auto high = [](Four x, Four y) { return shuffled<2, 6, 3, 7>(x, y); };
  const Four a = load<Four>(in), b = load<Four>(in + in_stride), c = load<Four>(in + 2 * in_stride), d = load<Four>(in + 3 * in_stride);
  store(low(low(a, c), low(b, d)), out);
  store(high(low(a, c), low(b, d)), out + out_stride);
  store(low(high(a, c), high(b, d)), out + 2 * out_stride);
  store(high(high(a, c), high(b, d)), out + 3 * out_stride);
}

DILOCO_INLINE Magnitudes magnitudes(Words bits) { return reinterpret_cast<Magnitudes>(bits & kMagnitude); }
DILOCO_INLINE Magnitudes larger(Magnitudes a, Magnitudes b) { return a > b ? a : b; }
DILOCO_INLINE std::uint32_t largest_of(Magnitudes lanes) {
  std::int32_t largest = 0;
  for (std::uint64_t lane = 0; lane < kWidth; ++lane) largest = largest > lanes[lane] ? largest : lanes[lane];
  return static_cast<std::uint32_t>(largest);
}

// bf16_bits() of each value of two vectors, none of which is NaN: callers find that out by the largest magnitude.
DILOCO_INLINE Halves halves_of(Floats first, Floats second) {
  const Words a = reinterpret_cast<Words>(first), b = reinterpret_cast<Words>(second);
  return shuffled<1, 3, 5, 7, 9, 11, 13, 15, 17, 19, 21, 23, 25, 27, 29, 31>(reinterpret_cast<Halves>(a + 0x7fffu + ((a >> 16) & 1u)),
                                                                             reinterpret_cast<Halves>(b + 0x7fffu + ((b >> 16) & 1u)));
}

// bf16 in pairs, as they lie in the words of memory: those with even numbers, and those with odd ones.
DILOCO_INLINE Floats evens(Words pairs) { return reinterpret_cast<Floats>(pairs << 16); }
DILOCO_INLINE Floats odds(Words pairs) { return reinterpret_cast<Floats>(pairs & 0xffff0000u); }
// One behind the other again: the first and the second half of them.
DILOCO_INLINE Floats first_half(Floats even, Floats odd) { return shuffled<0, 8, 1, 9, 2, 10, 3, 11>(even, odd); }
DILOCO_INLINE Floats second_half(Floats even, Floats odd) { return shuffled<4, 12, 5, 13, 6, 14, 7, 15>(even, odd); }

// Asks for `bytes` that come `ahead` bytes later than `at`; an address that is nobody's does no harm. The machine looks ahead by
// itself, but within a page only, and in fewer arrays side by side than a merge reads.
constexpr std::uint64_t kAhead = 2048, kFarAhead = 6144;  // where many arrays are read, and where few are
DILOCO_INLINE void look_ahead(const void* at, std::uint64_t ahead, std::uint64_t bytes = 1) {
  for (std::uint64_t line = 0; line < bytes; line += 64) __builtin_prefetch(static_cast<const std::byte*>(at) + ahead + line);
}

}  // namespace diloco::kernels
