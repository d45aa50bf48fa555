#include <cstring>

#include "diloco/kernels/clones.h"
#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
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

}  // namespace

DILOCO_CLONES
void round_to_bf16(float* values, std::uint64_t n) {
  for (std::uint64_t i = 0; i < n; ++i) values[i] = bf16_value(bf16_bits(values[i]));
}

void add(const float* base, const float* change, std::uint64_t n, float* out) {
  for (std::uint64_t i = 0; i < n; ++i) out[i] = base[i] + change[i];
}

void adopt_overwrite(const float* next, float* anchor, float* local, std::uint64_t n) {
  if (n == 0) return;
  std::memcpy(local, next, n * sizeof(float));
  if (anchor != next) std::memcpy(anchor, next, n * sizeof(float));
}

DILOCO_CLONES
void adopt_blend(const float* next, float alpha, float* anchor, float* local, std::uint64_t n) {
  each(n, anchor, local, [=]<typename T>(T, std::uint64_t i) {
    const T value = load<T>(next + i);
    store(value + alpha * (load<T>(local + i) - value), local + i);
    store(value, anchor + i);
  });
}

DILOCO_CLONES
void adopt_rebase(const float* next, const float* sent, float* anchor, float* local, std::uint64_t n) {
  if (sent) {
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
