// Stores past the caches, 16 bytes at a time: they fill a line's write buffer as well as 64 do, and every x86-64 has them.
// Elsewhere plain stores. After the last one, before others may look: flush_streams(). For kernels/ only.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#if defined(__SSE2__)
#include <emmintrin.h>
#endif

#include "diloco/kernels/clones.h"

namespace diloco::kernels {

constexpr std::uint64_t kStreamAlignment = 16;

DILOCO_INLINE bool can_stream(const void* out) { return reinterpret_cast<std::uintptr_t>(out) % kStreamAlignment == 0; }

// A vector of 16 or 32 bytes. `out` aligned to kStreamAlignment.
template <typename Vector>
DILOCO_INLINE void stream_vector(Vector vector, void* out) {
#if defined(__SSE2__)
  if constexpr (sizeof(Vector) == sizeof(__m128i)) {
    _mm_stream_si128(static_cast<__m128i*>(out), reinterpret_cast<__m128i>(vector));
  } else {
    typedef long long Quads __attribute__((vector_size(32)));
    static_assert(sizeof(Vector) == sizeof(Quads));
    const Quads quads = reinterpret_cast<Quads>(vector);
#if __has_builtin(__builtin_shufflevector)
    _mm_stream_si128(static_cast<__m128i*>(out), __builtin_shufflevector(quads, quads, 0, 1));
    _mm_stream_si128(static_cast<__m128i*>(out) + 1, __builtin_shufflevector(quads, quads, 2, 3));
#else
    _mm_stream_si128(static_cast<__m128i*>(out), __m128i{quads[0], quads[1]});
    _mm_stream_si128(static_cast<__m128i*>(out) + 1, __m128i{quads[2], quads[3]});
#endif
  }
#else
  std::memcpy(out, &vector, sizeof(vector));
#endif
}

DILOCO_INLINE void flush_streams() {
#if defined(__SSE2__)
  _mm_sfence();
#endif
}

}  // namespace diloco::kernels
