#include <algorithm>
#include <bit>
#include <cstring>

#include "diloco/kernels/kernels.h"
#include "diloco/kernels/lanes.h"
#include "diloco/kernels/streaming.h"
#include "diloco/kernels/sum_members.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// The largest magnitudes so far, as bits: they are ordered like the values, with Inf and NaN at the end.
struct Worst {
  Magnitudes theta = {}, momentum = {};
  DILOCO_INLINE bool finite(std::uint32_t limit) const { return largest_of(theta) < limit && largest_of(momentum) < kF32Inf; }
};

// Where a line of each output goes.
struct Ways {
  bool theta = false, momentum = false, image = false;  // past the caches
};

template <typename Vector>
DILOCO_INLINE void put(Vector vector, void* out, bool streams) {
  if (streams) stream_vector(vector, out);
  else store(vector, out);
}

// Elements [at, at + kPiece), of which the sum is known. A line of each output at a time, so that a write buffer is full when the
// next one begins.
template <bool kMomentum, bool kBf16>
DILOCO_INLINE void step(const StepIn& in, const StepOut& out, Ways ways, std::uint64_t at, const float* gradient, Worst& worst) {
  constexpr std::uint64_t kVectors = 64 / sizeof(Floats);
  for (std::uint64_t i = at; i < at + kPiece; i += kVectors * kWidth) {
    Floats theta[kVectors], momentum[kVectors];
    for (std::uint64_t k = 0; k < kVectors; ++k) {
      Floats direction = load<Floats>(gradient + (i - at) + k * kWidth);
      if (kMomentum) {
        momentum[k] = in.mu * load<Floats>(in.momentum + i + k * kWidth) + direction;
        direction = direction + in.mu * momentum[k];
        worst.momentum = larger(worst.momentum, magnitudes(reinterpret_cast<Words>(momentum[k])));
      }
      theta[k] = load<Floats>(in.theta + i + k * kWidth) - in.lr * direction;
      worst.theta = larger(worst.theta, magnitudes(reinterpret_cast<Words>(theta[k])));
    }
    for (std::uint64_t k = 0; k < kVectors; ++k) put(theta[k], out.theta + i + k * kWidth, ways.theta);
    if (kMomentum) {
      for (std::uint64_t k = 0; k < kVectors; ++k) put(momentum[k], out.momentum + i + k * kWidth, ways.momentum);
    }
    if (out.image == nullptr) continue;
    if (kBf16) {
      put(halves_of(theta[0], theta[1]), out.image + i * Bf16Element::kBytes, ways.image);
    } else {
      for (std::uint64_t k = 0; k < kVectors; ++k) put(theta[k], out.image + (i + k * kWidth) * F32Element::kBytes, ways.image);
    }
  }
}

// Elements [at, at + n), fewer than a piece.
template <bool kMomentum, bool kBf16>
DILOCO_INLINE void step_singly(const StepIn& in, const StepOut& out, std::uint64_t at, const float* gradient, std::uint64_t n, Worst& worst) {
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::uint64_t lane = i % kWidth;
    float direction = gradient[i];
    if (kMomentum) {
      const float momentum = in.mu * in.momentum[at + i] + direction;
      direction = direction + in.mu * momentum;
      out.momentum[at + i] = momentum;
      worst.momentum[lane] = std::max(worst.momentum[lane], std::bit_cast<std::int32_t>(momentum) & INT32_MAX);
    }
    const float theta = in.theta[at + i] - in.lr * direction;
    out.theta[at + i] = theta;
    worst.theta[lane] = std::max(worst.theta[lane], std::bit_cast<std::int32_t>(theta) & INT32_MAX);
    if (out.image == nullptr) continue;
    if (kBf16) Bf16Element::store(out.image, at + i, theta);
    else F32Element::store(out.image, at + i, theta);
  }
}

template <bool kMomentum, bool kBf16>
DILOCO_INLINE bool run(const StepIn& in, const StepOut& out, std::uint64_t n) {
  const Ways ways{out.streams && can_stream(out.theta), out.streams && can_stream(out.momentum), out.streams && can_stream(out.image)};
  alignas(64) float gradient[kPiece];
  Worst worst;
  const MemberSum sum(in.members, in.count);
  for (std::uint64_t begin = 0; begin < n; begin += kBlock) {
    const std::uint64_t end = n - begin < kBlock ? n : begin + kBlock;
    Lanes lanes;
    for (std::uint64_t at = begin; at < end; at += kPiece) {
      const std::uint64_t left = end - at < kPiece ? end - at : kPiece;
      sum(in.at + at, left, gradient);
      lanes.add(left, [&gradient](std::uint64_t i) { return gradient[i]; });
      if (left < kPiece) {
        step_singly<kMomentum, kBf16>(in, out, at, gradient, left, worst);
        continue;
      }
      look_ahead(in.theta + at, kAhead, sizeof(gradient));
      if (kMomentum) look_ahead(in.momentum + at, kAhead, sizeof(gradient));
      step<kMomentum, kBf16>(in, out, ways, at, gradient, worst);
    }
    out.squares[begin / kBlock] = lanes.total();
  }
  if (out.streams) flush_streams();
  return worst.finite(kBf16 ? kRoundsToInf : kF32Inf);
}

}  // namespace

DILOCO_CLONES
bool merge_step(const StepIn& in, const StepOut& out, std::uint64_t n) {
  if (in.momentum != nullptr) return out.bf16 ? run<true, true>(in, out, n) : run<true, false>(in, out, n);
  return out.bf16 ? run<false, true>(in, out, n) : run<false, false>(in, out, n);
}

}  // namespace diloco::kernels
