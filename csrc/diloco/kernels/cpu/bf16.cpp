#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
#include "diloco/kernels/values.h"

namespace diloco::kernels {

DILOCO_CLONES
void f32_to_bf16(const float* in, std::uint64_t n, std::byte* out) {
  for (std::uint64_t i = 0; i < n; ++i) Bf16Element::store(out, i, in[i]);
}

DILOCO_CLONES
void bf16_to_f32(const std::byte* in, std::uint64_t n, float* out) {
  for (std::uint64_t i = 0; i < n; ++i) out[i] = Bf16Element::load(in, i);
}

DILOCO_CLONES
void encode_bf16(const Values& values, std::uint64_t at, std::uint64_t n, std::uint64_t seed, std::byte* out) {
  constexpr std::uint64_t kPiece = 256;
  alignas(64) float x[kPiece];
  for (std::uint64_t begin = 0; begin < n; begin += kPiece) {
    const std::uint64_t count = n - begin < kPiece ? n - begin : kPiece;
    load_values(values, begin, count, x);
    std::byte* to = out + begin * Bf16Element::kBytes;
    if (seed == 0) {
      for (std::uint64_t i = 0; i < count; ++i) Bf16Element::store(to, i, x[i]);
    } else {
      for (std::uint64_t i = 0; i < count; ++i) {
        const std::uint16_t bits = stochastic_bits(x[i], at + begin + i, seed);
        std::memcpy(to + i * 2, &bits, 2);
      }
    }
    for (std::uint64_t i = 0; values.left && i < count; ++i) values.left[begin + i] = x[i] - Bf16Element::load(to, i);
  }
}

}  // namespace diloco::kernels
