#include <algorithm>
#include <bit>

#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
#include "diloco/kernels/precision.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// Finite exactly if the largest magnitude is below that of Inf: as integers, magnitudes are in the order of their values, and Inf
// and NaN come last. One more operation an element, and no branch.
template <typename Element>
DILOCO_INLINE bool fragment_diff(const float* anchor, const float* local, std::uint64_t n, std::byte* out) {
  Magnitudes worst = {};
  std::uint64_t i = 0;
  for (; n - i >= 2 * kWidth; i += 2 * kWidth) {
    look_ahead(anchor + i, kFarAhead);
    look_ahead(local + i, kFarAhead);
    const Floats a = load<Floats>(anchor + i) - load<Floats>(local + i);
    const Floats b = load<Floats>(anchor + i + kWidth) - load<Floats>(local + i + kWidth);
    worst = larger(worst, larger(magnitudes(reinterpret_cast<Words>(a)), magnitudes(reinterpret_cast<Words>(b))));
    if constexpr (Element::kBytes == 2) {
      store(halves_of(a, b), out + i * 2);
    } else {
      store(a, out + i * 4);
      store(b, out + (i + kWidth) * 4);
    }
  }
  std::uint32_t largest = largest_of(worst);
  if (Element::kBytes == 2 && largest > kF32Inf) i = 0;  // once more, so that a NaN stays one
  for (; i < n; ++i) {
    const float difference = anchor[i] - local[i];
    Element::store(out, i, difference);
    largest = std::max(largest, std::bit_cast<std::uint32_t>(difference) & kMagnitude);
  }
  return largest < (Element::kBytes == 2 ? kRoundsToInf : kF32Inf);
}

}  // namespace

DILOCO_CLONES
bool fragment_diff_f32(const float* anchor, const float* local, std::uint64_t n, std::byte* out) {
  return fragment_diff<F32Element>(anchor, local, n, out);
}

DILOCO_CLONES
bool fragment_diff_bf16(const float* anchor, const float* local, std::uint64_t n, std::byte* out) {
  return fragment_diff<Bf16Element>(anchor, local, n, out);
}

DILOCO_CLONES
void displacement(Precision precision, const float* anchor, const float* local, std::uint64_t n, std::byte* out) {
  if (precision == Precision::kF32) {
    fragment_diff<F32Element>(anchor, local, n, out);
    return;
  }
  each_in_16_bits(precision, n, [=](Precision own, std::uint64_t i) __attribute__((always_inline)) {
    F32Element::store(out, i, held_as(own, anchor[i]) - local[i]);
  });
}

}  // namespace diloco::kernels
