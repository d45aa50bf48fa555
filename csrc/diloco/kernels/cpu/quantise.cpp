#include <algorithm>
#include <cstring>
#include <type_traits>

#include "diloco/kernels/kernels.h"
#include "diloco/kernels/quantised.h"
#include "diloco/kernels/values.h"
#include "diloco/kernels/vectors.h"

namespace diloco::kernels {
namespace {

// Sum in 16 lanes, then a tree, of terms divided by the group's length, so that it is finite where the mean is.
DILOCO_INLINE float mean_size(const float* x, std::uint64_t n) {
  constexpr std::uint64_t kLanes = 16;
  float lanes[kLanes] = {};
  for (std::uint64_t i = 0; i < kGroup; i += kLanes) {
    for (std::uint64_t lane = 0; lane < kLanes; ++lane) {
      const float size = std::bit_cast<float>(std::bit_cast<std::uint32_t>(x[i + lane]) & 0x7fffffffu);
      lanes[lane] += size * (1.0f / kGroup);
    }
  }
  for (std::uint64_t step = kLanes / 2; step > 0; step /= 2) {
    for (std::uint64_t lane = 0; lane < step; ++lane) lanes[lane] += lanes[lane + step];
  }
  return lanes[0] * (static_cast<float>(kGroup) / static_cast<float>(n));
}

// The codes of one group. x has kGroup elements, those after the tensor's end zero.
struct Int8 {
  static constexpr std::uint64_t kBytes = 128;
  DILOCO_INLINE static float scale(float largest) { return largest / 127.0f; }
  DILOCO_INLINE static void pack(const float* x, float inverse, std::uint8_t* __restrict out) {
    for (std::uint64_t i = 0; i < kGroup; ++i) out[i] = static_cast<std::uint8_t>(nearest(x[i] * inverse));
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    for (std::uint64_t i = 0; i < kGroup; ++i) x[i] = static_cast<float>(static_cast<std::int8_t>(in[i])) * scale;
  }
};

struct Int4 {  // two codes in a byte: element j low, j + 64 high
  static constexpr std::uint64_t kBytes = 64;
  DILOCO_INLINE static float scale(float largest) { return largest / 7.0f; }
  DILOCO_INLINE static void pack(const float* x, float inverse, std::uint8_t* __restrict out, Coarseness coarseness = 0) {
    const auto code = [&](float value) __attribute__((always_inline)) {
      return coarseness == 0 ? nearest(value * inverse) : coarse_code(value * inverse, coarseness);
    };
    std::int32_t pairs[kBytes];  // joined while they are wide, so that half as many are narrowed
    for (std::uint64_t j = 0; j < kBytes; ++j) pairs[j] = (code(x[j]) & 15) | (code(x[j + kBytes]) << 4);
    for (std::uint64_t j = 0; j < kBytes; ++j) out[j] = static_cast<std::uint8_t>(pairs[j]);
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    // Every lane gets the word that holds its byte, and shifts its code to the top. That is cheaper than widening bytes.
    for (std::uint64_t j = 0; j < kBytes; j += kWidth) {
      const Words first = Words{} + load<std::uint32_t>(in + j), second = Words{} + load<std::uint32_t>(in + j + 4);
      const Words high = shuffled<0, 1, 2, 3, 12, 13, 14, 15>(first, second) << Words{24, 16, 8, 0, 24, 16, 8, 0};
      store(__builtin_convertvector(reinterpret_cast<Magnitudes>(high << 4) >> 28, Floats) * scale, x + j);
      store(__builtin_convertvector(reinterpret_cast<Magnitudes>(high) >> 28, Floats) * scale, x + j + kBytes);
    }
  }
};

DILOCO_INLINE void look_ahead_of_group(const float* at) { look_ahead(at, kAhead, kGroup * sizeof(float)); }

// x <- the n values from `at` on, filled up to a group. Returns the bits of its scale.
template <typename Codes>
DILOCO_INLINE std::uint16_t measure_group(const Values& values, std::uint64_t at, std::uint64_t n, float* x) {
  if (n == kGroup) {
    look_ahead_of_group(values.anchor + at);
    if (values.local) look_ahead_of_group(values.local + at);
    load_values(values, at, kGroup, x);
  } else {
    std::fill_n(x, kGroup, 0.0f);
    load_values(values, at, n, x);
  }
  const std::int32_t largest = largest_bits(x, kGroup);
  if (largest >= kInfBits) return kNanScale;
  if (std::is_same_v<Codes, Int4> && values.coarseness > 0) return coarse_scale(std::bit_cast<float>(largest), mean_size(x, n), values.coarseness);
  return scale_bits(Codes::scale(std::bit_cast<float>(largest)));
}

template <typename Codes>
DILOCO_INLINE void pack_group(const float* x, std::uint64_t n, std::uint16_t bits, Coarseness coarseness, std::byte* out, float* left) {
  auto* const codes = reinterpret_cast<std::uint8_t*>(out);
  if (bits == kNanScale) std::memset(codes, 0, Codes::kBytes);
  else if (std::is_same_v<Codes, Int4> && coarseness > 0) Int4::pack(x, inverse(bf16_value(bits)), codes, coarseness);
  else Codes::pack(x, inverse(bf16_value(bits)), codes);
  if (left == nullptr) return;
  alignas(64) float decoded[kGroup];
  Codes::unpack(codes, bf16_value(bits), decoded);
  for (std::uint64_t i = 0; i < n; ++i) left[i] = x[i] - decoded[i];
}

// Where a group lies among n encoded elements.
struct GroupPlace {
  std::uint64_t count, scale, codes;  // its elements, and two byte offsets
};

template <typename Codes>
DILOCO_INLINE GroupPlace place_of_group(std::uint64_t at, std::uint64_t n) {
  const std::uint64_t begin = at / kBlock * kBlock, group = at % kBlock / kGroup;
  const std::uint64_t groups = (std::min(n - begin, kBlock) + kGroup - 1) / kGroup;
  const std::uint64_t block = begin / kGroup * (2 + Codes::kBytes);
  return {std::min(n - at, kGroup), block + 2 * group, block + 2 * groups + group * Codes::kBytes};
}

template <typename Codes>
DILOCO_INLINE void unpack_group(const std::byte* in, const GroupPlace& place, float* x) {
  Codes::unpack(reinterpret_cast<const std::uint8_t*>(in + place.codes), Bf16Element::load(in + place.scale, 0), x);
}

// A scale ends a long chain of dependent operations. So each group is measured before the one in front of it is packed.
struct QuantiseAll {
  template <typename Codes>
  DILOCO_INLINE static void run(Values values, std::uint64_t n, std::byte* out) {
    alignas(64) float x[2][kGroup];
    std::uint16_t next = 0;
    for (std::uint64_t at = 0; at < n + kGroup; at += kGroup) {
      const std::uint16_t bits = next;
      if (at < n) next = measure_group<Codes>(values, at, std::min(n - at, kGroup), x[at / kGroup % 2]);
      if (at == 0) continue;
      const std::uint64_t before = at - kGroup;
      const GroupPlace place = place_of_group<Codes>(before, n);
      store(bits, out + place.scale);
      pack_group<Codes>(x[before / kGroup % 2], place.count, bits, values.coarseness, out + place.codes,
                        values.left ? values.left + before : nullptr);
    }
  }
};

struct DequantiseAll {
  template <typename Codes>
  DILOCO_INLINE static void run(const std::byte* in, std::uint64_t n, float* out) {
    alignas(64) float x[kGroup];
    for (std::uint64_t at = 0; at < n; at += kGroup) {
      const GroupPlace place = place_of_group<Codes>(at, n);
      unpack_group<Codes>(in, place, place.count == kGroup ? out + at : x);
      if (place.count < kGroup) std::copy_n(x, place.count, out + at);
    }
  }
};

// body(T(), i) for a whole group in vectors, and for a short one element by element.
template <typename Body>
DILOCO_INLINE void each_of_group(std::uint64_t count, const Body& body) {
  if (count == kGroup) {
    for (std::uint64_t i = 0; i < kGroup; i += kWidth) body(Floats(), i);
  } else {
    for (std::uint64_t i = 0; i < count; ++i) body(float(), i);
  }
}

struct DequantiseOnto {
  template <typename Codes>
  DILOCO_INLINE static void run(const float* base, const std::byte* in, std::uint64_t n, float* out) {
    alignas(64) float x[kGroup];
    for (std::uint64_t at = 0; at < n; at += kGroup) {
      const GroupPlace place = place_of_group<Codes>(at, n);
      look_ahead_of_group(base + at);
      unpack_group<Codes>(in, place, x);
      each_of_group(place.count, [&]<typename T>(T, std::uint64_t i) __attribute__((always_inline)) {
        store(load<T>(base + at + i) + load<T>(x + i), out + at + i);
      });
    }
  }
};

struct RebaseAll {
  template <typename Codes>
  DILOCO_INLINE static void run(const std::byte* change, const std::byte* sent, float* anchor, float* local, std::uint64_t n) {
    alignas(64) float changes[kGroup], merged[kGroup];
    for (std::uint64_t at = 0; at < n; at += kGroup) {
      const GroupPlace place = place_of_group<Codes>(at, n);
      look_ahead_of_group(anchor + at);
      look_ahead_of_group(local + at);
      unpack_group<Codes>(change, place, changes);
      unpack_group<Codes>(sent, place, merged);
      each_of_group(place.count, [&]<typename T>(T, std::uint64_t i) __attribute__((always_inline)) {
        const T old = load<T>(anchor + at + i), next = old + load<T>(changes + i);
        store(next - ((old - load<T>(local + at + i)) - load<T>(merged + i)), local + at + i);
        store(next, anchor + at + i);
      });
    }
  }
};

template <typename Pass, typename... Arguments>
DILOCO_INLINE void with_codes(Quantiser kind, Arguments... arguments) {
  switch (kind) {
    case Quantiser::kInt8: return Pass::template run<Int8>(arguments...);
    case Quantiser::kInt4: return Pass::template run<Int4>(arguments...);
  }
}

}  // namespace

DILOCO_CLONES
void quantise(Quantiser kind, const Values& values, std::uint64_t n, std::byte* out) {
  with_codes<QuantiseAll>(kind, values, n, out);
}

DILOCO_CLONES
void dequantise(Quantiser kind, const std::byte* in, std::uint64_t n, float* out) { with_codes<DequantiseAll>(kind, in, n, out); }

DILOCO_CLONES
void dequantise_onto(const float* base, Quantiser kind, const std::byte* in, std::uint64_t n, float* out) {
  with_codes<DequantiseOnto>(kind, base, in, n, out);
}

DILOCO_CLONES
void rebase_quantised(Quantiser kind, const std::byte* change, const std::byte* sent, float* anchor, float* local, std::uint64_t n) {
  with_codes<RebaseAll>(kind, change, sent, anchor, local, n);
}

bool surely_finite(Quantiser kind, const std::byte* in, std::uint64_t n) {
  std::uint16_t largest = 0;
  for (std::uint64_t begin = 0; begin < n; begin += kBlock) {
    const std::byte* const scales = in + quantised_bytes(kind, begin);
    const std::uint64_t groups = (std::min(n - begin, kBlock) + kGroup - 1) / kGroup;
    for (std::uint64_t group = 0; group < groups; ++group) largest = std::max(largest, load<std::uint16_t>(scales + 2 * group));
  }
  return largest < kHugeScale;
}

}  // namespace diloco::kernels
