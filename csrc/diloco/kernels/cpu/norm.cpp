// Built with contraction to FMA, unlike the other kernels: the square of an f32 is exact in f64, so that a fused sum has the
// bits of the separate one.
#include <cmath>

#include "diloco/kernels/element.h"
#include "diloco/kernels/kernels.h"
#include "diloco/kernels/lanes.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

DILOCO_INLINE double block_norm_squared(F32Element, const std::byte* payload, std::uint64_t n) {
  Lanes lanes;
  lanes.add(n, [payload](std::uint64_t i) { return F32Element::load(payload, i); });
  return lanes.total();
}

// bf16: the same lanes, but those with even numbers and those with odd ones apart, as they lie in the words of memory. Written
// with vectors because g++ 12 makes a tangle of the loop.
struct PairedLanes {
  static constexpr std::uint64_t kPairs = Lanes::kCount / 2, kHalf = kPairs / 2;
  typedef std::uint32_t Words __attribute__((vector_size(4 * kHalf)));
  typedef float Floats __attribute__((vector_size(4 * kHalf)));
  typedef double Doubles __attribute__((vector_size(8 * kHalf)));

  Doubles even[2] = {}, odd[2] = {};

  // One instruction; of __builtin_convertvector g++ 12 makes four.
  DILOCO_INLINE static Doubles widened(Words bits) {
    const Floats x = reinterpret_cast<Floats>(bits);
    return Doubles{x[0], x[1], x[2], x[3]};
  }

  // The elements of pairs [at, at + kPairs) of the block.
  DILOCO_INLINE void add(const std::byte* payload, std::uint64_t at) {
    for (std::uint64_t half = 0; half < 2; ++half) {
      const Words words = load<Words>(payload + (at + half * kHalf) * 4);
      const Doubles a = widened(words << 16);
      const Doubles b = widened(words & 0xffff0000u);
      even[half] += a * a;
      odd[half] += b * b;
    }
  }
  DILOCO_INLINE double total(const std::byte* rest, std::uint64_t n) const {
    Lanes lanes;
    for (std::uint64_t lane = 0; lane < kPairs; ++lane) {
      lanes.sums[2 * lane] = even[lane / kHalf][lane % kHalf];
      lanes.sums[2 * lane + 1] = odd[lane / kHalf][lane % kHalf];
    }
    lanes.add(n, [rest](std::uint64_t i) { return Bf16Element::load(rest, i); });
    return lanes.total();
  }
};

DILOCO_INLINE double block_norm_squared(Bf16Element, const std::byte* payload, std::uint64_t n) {
  constexpr std::uint64_t kLine = 64;  // bytes
  const std::uint64_t whole = n - n % Lanes::kCount;
  PairedLanes lanes;
  for (std::uint64_t pair = 0; pair < whole / 2; pair += PairedLanes::kPairs) {
    if (pair * 4 % kLine == 0) look_ahead(payload + pair * 4, kAhead);
    lanes.add(payload, pair);
  }
  return lanes.total(payload + whole * 2, n - whole);
}

template <typename Element>
DILOCO_INLINE void each_block(const std::byte* payload, std::uint64_t n, double* squares) {
  for (std::uint64_t begin = 0; begin < n; begin += kBlock) {
    const std::uint64_t count = n - begin < kBlock ? n - begin : kBlock;
    squares[begin / kBlock] = block_norm_squared(Element(), payload + begin * Element::kBytes, count);
  }
}

}  // namespace

DILOCO_CLONES
void block_squares(const std::byte* payload, bool bf16, std::uint64_t n, double* squares) {
  if (bf16) each_block<Bf16Element>(payload, n, squares);
  else each_block<F32Element>(payload, n, squares);
}

double norm_squared(const std::byte* payload, bool bf16, std::uint64_t n, bool* finite) {
  constexpr std::uint64_t kBlocks = 64;  // at a time
  double squares[kBlocks], sum = 0.0;
  for (std::uint64_t begin = 0; begin < n; begin += kBlocks * kBlock) {
    const std::uint64_t count = n - begin < kBlocks * kBlock ? n - begin : kBlocks * kBlock;
    block_squares(payload + begin * (bf16 ? Bf16Element::kBytes : F32Element::kBytes), bf16, count, squares);
    for (std::uint64_t i = 0; i < (count + kBlock - 1) / kBlock; ++i) sum += squares[i];
  }
  if (finite) *finite = std::isfinite(sum);
  return sum;
}

double norm_squared_f32(const float* values, std::uint64_t n) {
  return norm_squared(reinterpret_cast<const std::byte*>(values), false, n, nullptr);
}

}  // namespace diloco::kernels
