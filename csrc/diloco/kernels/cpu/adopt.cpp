#include <cstring>

#include "diloco/kernels/clones.h"
#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
#include "diloco/kernels/precision.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// body(T(), i) for elements [i, i + kWidth) as T = Floats and then for single ones as float; both arrays come from memory.
template <typename Body>
DILOCO_INLINE void each(std::uint64_t n, const float* anchor, const float* local, const Body& body) {
  std::uint64_t i = 0;
  for (; n - i >= kWidth; i += kWidth) {
    look_ahead(anchor + i, kFarAhead);
    look_ahead(local + i, kFarAhead);
    body(Floats(), i);
  }
  for (; i < n; ++i) body(float(), i);
}

// local_i <- adopted(precision, i), and anchor <- next.
template <typename Adopted>
DILOCO_INLINE void adopt_in_16_bits(Precision precision, const float* next, float* anchor, float* local, std::uint64_t n,
                                    const Adopted& adopted) {
  each_in_16_bits(precision, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) {
    local[i] = adopted(own, i);
    anchor[i] = next[i];
  });
}

}  // namespace

DILOCO_CLONES
void round_to(Precision precision, const float* in, std::uint64_t n, float* out) {
  if (precision != Precision::kF32) {
    each_in_16_bits(precision, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) { out[i] = held_as(own, in[i]); });
  } else if (n > 0) {
    std::memmove(out, in, n * sizeof(float));
  }
}

void add(const float* base, const float* change, std::uint64_t n, float* out) {
  for (std::uint64_t i = 0; i < n; ++i) out[i] = base[i] + change[i];
}

void adopt_overwrite(const float* next, float* anchor, float* local, std::uint64_t n, Precision precision) {
  if (n == 0) return;
  round_to(precision, next, n, local);
  if (anchor != next) std::memcpy(anchor, next, n * sizeof(float));
}

DILOCO_CLONES
void adopt_blend(const float* next, float alpha, float* anchor, float* local, std::uint64_t n, Precision precision) {
  if (precision != Precision::kF32) {
    return adopt_in_16_bits(precision, next, anchor, local, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) {
      return blended(own, next[i], alpha, local[i]);
    });
  }
  each(n, anchor, local, [=]<typename T>(T, std::uint64_t i) {
    const T value = load<T>(next + i);
    store(value + alpha * (load<T>(local + i) - value), local + i);
    store(value, anchor + i);
  });
}

DILOCO_CLONES
void adopt_rebase(const float* next, const float* sent, float* anchor, float* local, std::uint64_t n, Precision precision) {
  if (precision != Precision::kF32 && sent) {
    adopt_in_16_bits(precision, next, anchor, local, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) {
      return rebased(own, next[i], sent[i], anchor[i], local[i]);
    });
  } else if (precision != Precision::kF32) {
    adopt_in_16_bits(precision, next, anchor, local, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) {
      return rebased(own, next[i], 0.0f, anchor[i], local[i]);
    });
  } else if (sent) {
    each(n, anchor, local, [=]<typename T>(T, std::uint64_t i) {
      const T value = load<T>(next + i);
      store(value - ((load<T>(anchor + i) - load<T>(local + i)) - load<T>(sent + i)), local + i);
      store(value, anchor + i);
    });
  } else {
    each(n, anchor, local, [=]<typename T>(T, std::uint64_t i) {
      const T value = load<T>(next + i);
      store(value - (load<T>(anchor + i) - load<T>(local + i)), local + i);
      store(value, anchor + i);
    });
  }
}

}  // namespace diloco::kernels
