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

// The codes of one group. x has kGroup elements, those after the tensor's end zero; `n` of them are the tensor's.
struct Int8 {
  static constexpr std::uint64_t kBytes = 128;
  DILOCO_INLINE static float scale(const float*, std::uint64_t, float largest) { return largest / 127.0f; }
  DILOCO_INLINE static void pack(const float* x, float inverse, std::uint8_t* __restrict out) {
    for (std::uint64_t i = 0; i < kGroup; ++i) out[i] = static_cast<std::uint8_t>(nearest(x[i] * inverse));
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    for (std::uint64_t i = 0; i < kGroup; ++i) x[i] = static_cast<float>(static_cast<std::int8_t>(in[i])) * scale;
  }
};

struct Nibbles {  // two codes in a byte: element j low, j + 64 high
  static constexpr std::uint64_t kBytes = 64;
  DILOCO_INLINE static void join(const std::uint8_t* codes, std::uint8_t* __restrict out) {
    for (std::uint64_t j = 0; j < kBytes; ++j) out[j] = static_cast<std::uint8_t>((codes[j] & 15) | (codes[j + kBytes] << 4));
  }
};

struct Int4 : Nibbles {
  DILOCO_INLINE static float scale(const float*, std::uint64_t, float largest) { return largest / 7.0f; }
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
      const Words high = __builtin_shufflevector(first, second, 0, 1, 2, 3, 12, 13, 14, 15) << Words{24, 16, 8, 0, 24, 16, 8, 0};
      store(__builtin_convertvector(reinterpret_cast<Magnitudes>(high << 4) >> 28, Floats) * scale, x + j);
      store(__builtin_convertvector(reinterpret_cast<Magnitudes>(high) >> 28, Floats) * scale, x + j + kBytes);
    }
  }
};

struct E3m0 : Nibbles {
  DILOCO_INLINE static float scale(const float*, std::uint64_t, float largest) { return largest; }
  DILOCO_INLINE static void pack(const float* x, float inverse, std::uint8_t* __restrict out) {
    constexpr std::int32_t kLeast = 0x3c000000;  // 2^-7: half of the smallest level
    std::uint8_t codes[kGroup];
    for (std::uint64_t i = 0; i < kGroup; ++i) {
      const std::int32_t bits = std::bit_cast<std::int32_t>(x[i] * inverse), size = bits & 0x7fffffff;
      std::int32_t exponent = ((size + 0x400000) >> 23) - 120;  // half of the way to the next power of two goes up
      exponent = exponent < 1 ? 1 : exponent;
      exponent = size < kLeast ? 0 : exponent;
      codes[i] = static_cast<std::uint8_t>((bits < 0 ? 8 : 0) | exponent);
    }
    join(codes, out);
  }
  DILOCO_INLINE static float value(std::int32_t code, float scale) {
    const std::int32_t exponent = code & 7;
    const std::int32_t bits = exponent == 0 ? 0 : (exponent + 120) << 23;
    return std::bit_cast<float>(bits | ((code & 8) << 28)) * scale;
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    for (std::uint64_t j = 0; j < kBytes; ++j) {
      x[j] = value(in[j] & 15, scale);
      x[j + kBytes] = value(in[j] >> 4, scale);
    }
  }
};

struct Int2 {
  static constexpr std::uint64_t kBytes = 32;
  DILOCO_INLINE static float scale(const float* x, std::uint64_t n, float) { return 1.25f * mean_size(x, n); }
  DILOCO_INLINE static void pack(const float* x, float inverse, std::uint8_t* __restrict out) {
    std::uint8_t codes[kGroup];
    for (std::uint64_t i = 0; i < kGroup; ++i) {
      float steps = x[i] * inverse + 2.0f;
      steps = steps < 0.0f ? 0.0f : steps;
      steps = steps > 3.0f ? 3.0f : steps;
      codes[i] = static_cast<std::uint8_t>(static_cast<std::int32_t>(steps));
    }
    for (std::uint64_t j = 0; j < kBytes; ++j) {
      out[j] = static_cast<std::uint8_t>(codes[j] | (codes[j + 32] << 2) | (codes[j + 64] << 4) | (codes[j + 96] << 6));
    }
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    for (std::uint64_t k = 0; k < 4; ++k) {
      for (std::uint64_t j = 0; j < kBytes; ++j) {
        x[j + kBytes * k] = (static_cast<float>((in[j] >> (2 * k)) & 3) - 1.5f) * scale;
      }
    }
  }
};

struct Sign1 {
  static constexpr std::uint64_t kBytes = 16;
  DILOCO_INLINE static float scale(const float* x, std::uint64_t n, float) { return mean_size(x, n); }
  DILOCO_INLINE static void pack(const float* x, float, std::uint8_t* __restrict out) {
    std::uint8_t codes[kGroup];
    for (std::uint64_t i = 0; i < kGroup; ++i) codes[i] = x[i] < 0.0f ? 1 : 0;
    for (std::uint64_t j = 0; j < kBytes; ++j) {
      std::uint8_t byte = codes[j];
      for (std::uint64_t k = 1; k < 8; ++k) byte = static_cast<std::uint8_t>(byte | (codes[j + kBytes * k] << k));
      out[j] = byte;
    }
  }
  DILOCO_INLINE static void unpack(const std::uint8_t* in, float scale, float* __restrict x) {
    for (std::uint64_t k = 0; k < 8; ++k) {
      for (std::uint64_t j = 0; j < kBytes; ++j) x[j + kBytes * k] = (1.0f - static_cast<float>((in[j] >> k) & 1) * 2.0f) * scale;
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
  return scale_bits(Codes::scale(x, n, std::bit_cast<float>(largest)));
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

DILOCO_INLINE void dither_group(const float* anchor, std::uint64_t n, std::uint16_t scale, float* __restrict x) {
  for (std::uint64_t i = 0; i < n; ++i) x[i] = dithered(x[i], anchor[i], scale, static_cast<std::uint32_t>(i));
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
  DILOCO_INLINE static void run(Values values, bool dither, std::uint64_t n, std::byte* out) {
    alignas(64) float x[2][kGroup];
    std::uint16_t next = 0;
    for (std::uint64_t at = 0; at < n + kGroup; at += kGroup) {
      const std::uint16_t bits = next;
      if (at < n) next = measure_group<Codes>(values, at, std::min(n - at, kGroup), x[at / kGroup % 2]);
      if (at == 0) continue;
      const std::uint64_t before = at - kGroup;
      const GroupPlace place = place_of_group<Codes>(before, n);
      store(bits, out + place.scale);
      if (dither) dither_group(values.anchor + before, place.count, bits, x[before / kGroup % 2]);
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
    case Quantiser::kInt2: return Pass::template run<Int2>(arguments...);
    case Quantiser::kSign1: return Pass::template run<Sign1>(arguments...);
    case Quantiser::kE3m0: return Pass::template run<E3m0>(arguments...);
  }
}

}  // namespace

DILOCO_CLONES
void quantise(Quantiser kind, const Values& values, std::uint64_t n, std::byte* out) {
  with_codes<QuantiseAll>(kind, values, dithers(kind, values.precision, values.left), n, out);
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
