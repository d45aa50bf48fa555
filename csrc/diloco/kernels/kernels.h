// The loops, torch-free: pointers and counts, no allocation. CPU bodies in kernels/cpu; CUDA twins share the stems.
// All built with -O3 -ffp-contract=off so that every instruction set gives the same bits.
//
// `std::byte*` arguments may be unaligned; `float*` arguments are aligned to 4. n = 0 with null pointers is allowed.
// Where not said otherwise arrays do not overlap. Thread-safe: no state.
#pragma once

#include <cstddef>
#include <cstdint>

namespace diloco::kernels {

// Elements of one reduction block: sums of blocks, added in order, are what norm_squared returns. So a caller that walks
// a tensor in blocks of this size and adds up gets the same bits as one call.
constexpr std::uint64_t kBlock = 4096;

// bf16 is stored as its upper 16 bits, round to nearest even; NaN stays NaN.
void f32_to_bf16(const float* in, std::uint64_t n, std::byte* out);
void bf16_to_f32(const std::byte* in, std::uint64_t n, float* out);

// What a parameter can hold. Its anchor has more digits than 16 bits keep, and training did not make that difference. So wherever
// `anchor` and `next` meet local values below, they count as rounded to this precision. The anchor that is stored is never rounded.
enum class Precision : std::uint8_t { kF32, kBf16, kF16 };
// out <- in, rounded to nearest even. `out` may be `in`.
void round_to(Precision precision, const float* in, std::uint64_t n, float* out);
inline void round_to_bf16(float* values, std::uint64_t n) { round_to(Precision::kBf16, values, n, values); }
// out <- anchor - local, as f32 bytes. `out` may be `local`.
void displacement(Precision precision, const float* anchor, const float* local, std::uint64_t n, std::byte* out);

// out = anchor - local, as f32 or bf16 bytes (displacement form: something to subtract). True if all that was written is
// finite.
bool fragment_diff_f32(const float* anchor, const float* local, std::uint64_t n, std::byte* out);
bool fragment_diff_bf16(const float* anchor, const float* local, std::uint64_t n, std::byte* out);

// out <- base + change. `out` may be either.
void add(const float* base, const float* change, std::uint64_t n, float* out);

// Adoption, one formula: local <- next + beta * (local - ref); then anchor <- next. `next` may be `anchor`.
// overwrite: beta 0. blend: ref = next. rebase: ref = anchor, and `sent` (decoded, may be null) is added once:
// local <- next - ((anchor - local) - sent), in this order, so that sent == anchor - local gives next exactly.
// In 16 bits, local becomes the nearest value, or the one on the side of next where the nearest would undo an approach to next.
void adopt_overwrite(const float* next, float* anchor, float* local, std::uint64_t n, Precision precision = Precision::kF32);
void adopt_blend(const float* next, float alpha, float* anchor, float* local, std::uint64_t n, Precision precision = Precision::kF32);
void adopt_rebase(const float* next, const float* sent, float* anchor, float* local, std::uint64_t n,
                  Precision precision = Precision::kF32);

// Merge passes over one tensor; payload element type by `bf16`. Blocks of kBlock elements are summed in f64 in order,
// inside a block in 16 lanes, so the bits depend neither on the instruction set nor on threads. f64 squares of f32
// values cannot overflow: the result is finite exactly if all elements are, which `finite` (may be null) reports.
double norm_squared(const std::byte* payload, bool bf16, std::uint64_t n, bool* finite);
double norm_squared_f32(const float* values, std::uint64_t n);
// The sum of each block by itself: squares[i] of elements [i * kBlock, (i + 1) * kBlock).
void block_squares(const std::byte* payload, bool bf16, std::uint64_t n, double* squares);
// out <- w_0 v_0 + w_1 v_1 + ... over the payloads' elements [at, at + n), from the left, each product and each sum rounded to
// f32. Zeros without members. `squares` (may be null) <- of each block of the sum, as block_squares() gives them.
struct WeightedPayload {
  const std::byte* payload = nullptr;
  bool bf16 = false;
  float weight = 0.0f;
};
void weighted_sum(const WeightedPayload* members, std::size_t count, std::uint64_t at, float* out, std::uint64_t n,
                  double* squares = nullptr);
// out <- gain * in; out may be in.
void scale(const float* in, float gain, float* out, std::uint64_t n);
// sum <- sum + gain * in, each product and each sum rounded to f32.
void add_scaled(const float* in, float gain, float* sum, std::uint64_t n);
// No Inf and no NaN among n values.
bool all_finite(const std::byte* values, bool bf16, std::uint64_t n);

// The rest of a merge in one pass: g <- weighted_sum(members, at), momentum <- mu * momentum_in + g, theta <- theta_in - lr * (g +
// mu * momentum), image <- theta. With `momentum_in` null there is no momentum: theta <- theta_in - lr * g. All roundings are
// those of the separate steps. A payload may be the f32 values that are at out.theta: each is read before it is written.
// True if image and momentum are finite.
struct StepIn {
  const WeightedPayload* members = nullptr;
  std::size_t count = 0;
  std::uint64_t at = 0;
  const float* theta = nullptr;
  const float* momentum = nullptr;
  float lr = 0.0f, mu = 0.0f;
};
struct StepOut {
  float* theta = nullptr;
  float* momentum = nullptr;
  std::byte* image = nullptr;  // null: theta is the image
  double* squares = nullptr;   // of each block of g, as block_squares() gives them
  bool bf16 = false;           // the image
  bool streams = false;        // theta, momentum and image go past the caches where their addresses allow it
};
bool merge_step(const StepIn& in, const StepOut& out, std::uint64_t n);

// How coarsely int4 rounds, so that entropy coding can shorten it. Its format and its decoder are the same for every value. With c > 0, the
// scale is c / 8 of the group's mean |x|, within max |x| / 7 and max |x|, and is rounded up to three significant bits. A code is rounded
// away from zero only from c / 128 beyond the half way on, because most values between two levels lie nearer to the smaller one.
using Coarseness = std::uint8_t;
constexpr Coarseness kMostCoarseness = 20;

// What is encoded: value_i = (anchor_i - local_i) + residual_i, each operation rounded to f32. `local` null: anchor_i alone;
// `residual` null: none. `left` (may be null; may be `residual`) <- what the encoded form leaves out: value_i - decoded_i.
struct Values {
  const float* anchor = nullptr;
  const float* local = nullptr;
  const float* residual = nullptr;
  float* left = nullptr;
  Precision precision = Precision::kF32;  // of `local`
  Coarseness coarseness = 0;
};

// A tensor in bf16. With a seed rounding is stochastic: up or down with the probabilities that make the mean exact, drawn from
// the seed and the element's index `at` + i in its tensor alone. Seed 0: to nearest even.
void encode_bf16(const Values& values, std::uint64_t at, std::uint64_t n, std::uint64_t seed, std::byte* out);

// A tensor in few bits: blocks of kBlock elements one after the other, each encoded by itself, so that the bytes of a full block
// are always as many. Inside a block: a bf16 scale for each group of kGroup elements, then the groups' codes. The last group is
// filled up with zeros. With code c and scale s the decoded value is
//   int8   c * s           c in [-127, 127]; s = max |x| / 127; c = x / s to nearest even
//   int4   c * s           c in [-7, 7], the same with 7; byte j of a group: element j low, j + 64 high
// A scale below 2^-126 is 0 and so are the values. A group with Inf or NaN has the scale NaN and is NaN.
enum class Quantiser : std::uint8_t { kInt8, kInt4 };
constexpr std::uint64_t kGroup = 128;
constexpr std::uint64_t quantised_bytes(Quantiser kind, std::uint64_t n) {
  const std::uint64_t bits = kind == Quantiser::kInt8 ? 8 : 4;
  return (n + kGroup - 1) / kGroup * (2 + kGroup * bits / 8);
}
void quantise(Quantiser kind, const Values& values, std::uint64_t n, std::byte* out);
void dequantise(Quantiser kind, const std::byte* in, std::uint64_t n, float* out);

// Copies past the caches where the machine can: a store that does not read its line first is a third cheaper, and nobody
// is about to read what it wrote. Visible to other threads like any other store. Any alignment.
void stream(const void* in, std::uint64_t bytes, void* out);

}  // namespace diloco::kernels
