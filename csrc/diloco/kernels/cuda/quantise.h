// Bodies of the encoders in few bits and their decoders; kernels.h has the formats. Bits of kernels/cpu, also of what is left out.
#pragma once

#include "diloco/kernels/cuda/piece.h"
#include "diloco/kernels/cuda/table.h"
#include "diloco/kernels/precision.h"
#include "diloco/kernels/values.h"

namespace diloco::kernels::cuda {

// Codes of one element, and how they share bytes: byte j of a group holds the elements j + k * stride(), k = 0 in its lowest bits.
struct Codes {
  Quantiser kind = Quantiser::kInt8;
  Coarseness coarseness = 0;

  DILOCO_INLINE bool is_coarse() const { return kind == Quantiser::kInt4 && coarseness > 0; }
  DILOCO_INLINE std::uint32_t bits() const { return kind == Quantiser::kInt8 ? 8 : 4; }
  DILOCO_INLINE std::uint32_t mask() const { return (1u << bits()) - 1; }
  DILOCO_INLINE std::uint32_t group_bytes() const { return static_cast<std::uint32_t>(kGroup) * bits() / 8; }

  DILOCO_INLINE float scale(float largest) const { return kind == Quantiser::kInt8 ? largest / 127.0f : largest / 7.0f; }

  DILOCO_INLINE std::uint32_t code(float x, float inverse) const {
    return static_cast<std::uint32_t>(is_coarse() ? coarse_code(x * inverse, coarseness) : nearest(x * inverse)) & mask();
  }

  DILOCO_INLINE float value(std::uint32_t code, float scale) const {
    const auto c = static_cast<std::int32_t>(code);
    return static_cast<float>(kind == Quantiser::kInt8 ? (c ^ 128) - 128 : (c ^ 8) - 8) * scale;
  }
};

constexpr std::uint32_t kGroups = kBlock / kGroup;  // of a block

struct QuantiseRow {
  std::uint64_t numel = 0;
  const float* anchor = nullptr;
  In local;                         // null: the anchor alone
  const float* residual = nullptr;  // may be null
  float* left = nullptr;            // may be null, may be `residual`
  std::byte* out = nullptr;
  Quantiser kind = Quantiser::kInt8;
  Precision precision = Precision::kF32;  // of the parameter, which `local` may be an f32 copy of
  Coarseness coarseness = 0;
};

struct Quantise {
  Table<QuantiseRow> table;
  std::uint32_t* not_finite = nullptr;  // may be null; raised if anything decodes to Inf or NaN

  static constexpr std::uint32_t kLanes = 16;
  struct Shared {
    float value[kBlock];
    float size[kGroups][kLanes];           // sums of |x| / kGroup
    std::int32_t largest[kGroups][kLanes];
    std::uint16_t scale[kGroups];          // bf16 bits
  };

  DILOCO_INLINE std::uint64_t blocks() const { return table.blocks; }

  template <class Block>
  DILOCO_INLINE void operator()(Block& block, Shared& shared) const {
    const auto place = table.place(block.index);
    const QuantiseRow& row = table.row[place.row];
    const Codes codes{row.kind, row.coarseness};
    const std::uint32_t groups = (place.count + kGroup - 1) / kGroup, bytes = codes.group_bytes();
    std::byte* const out = row.out + place.at / kBlock * quantised_bytes(row.kind, kBlock);
    block.parallel([&](unsigned t) {
      for_pieces(t, groups * kGroup, [&](std::uint32_t at, std::uint32_t) { gather(row, place.at, at, place.count, shared.value + at); });
    });
    block.parallel([&](unsigned t) {
      for (std::uint32_t k = t; k < groups * kLanes; k += kThreads) measure(shared, k / kLanes, k % kLanes);
    });
    block.parallel([&](unsigned t) {
      if (t >= groups) return;
      const std::uint32_t elements = place.count - t * kGroup < kGroup ? place.count - t * kGroup : kGroup;
      shared.scale[t] = scale_of(codes, shared, t, elements);
      std::memcpy(out + 2 * t, &shared.scale[t], 2);
      if (not_finite != nullptr && !decodes_finite(codes, shared, t, elements)) raise_flag(not_finite);
    });
    block.parallel([&](unsigned t) {
      for (std::uint32_t k = t; k < groups * bytes; k += kThreads) {
        out[2 * groups + k] = static_cast<std::byte>(byte_of(codes, shared, k / bytes, k % bytes));
      }
      if (row.left == nullptr) return;
      for (std::uint32_t i = t; i < place.count; i += kThreads) {
        const std::uint16_t bits = shared.scale[i / kGroup];
        const float scale = bf16_value(bits);
        const std::uint32_t code = bits == kNanScale ? 0 : codes.code(shared.value[i], inverse(scale));
        row.left[place.at + i] = shared.value[i] - codes.value(code, scale);
      }
    });
  }

 private:
  // What is encoded of a piece; zeros behind the tensor's end.
  DILOCO_INLINE static void gather(const QuantiseRow& row, std::uint64_t begin, std::uint32_t at, std::uint32_t elements, float* value) {
    const std::uint32_t count = at >= elements ? 0 : elements - at < kPiece ? elements - at : kPiece;
    float x[kPiece], local[kPiece], residual[kPiece];
    load(in_f32(row.anchor), begin + at, count, x);
    if (row.local.data != nullptr) {
      load(row.local, begin + at, count, local);
      for (std::uint32_t i = 0; i < kPiece; ++i) x[i] = held_as(row.precision, x[i]) - local[i];
    }
    if (row.residual != nullptr) {
      load(in_f32(row.residual), begin + at, count, residual);
      for (std::uint32_t i = 0; i < kPiece; ++i) x[i] = x[i] + residual[i];
    }
    for (std::uint32_t i = 0; i < kPiece; ++i) value[i] = x[i];
  }

  DILOCO_INLINE static void measure(Shared& shared, std::uint32_t group, std::uint32_t lane) {
    const float* const x = shared.value + group * kGroup;
    float sum = 0.0f;
    std::int32_t largest = 0;
    for (std::uint32_t i = lane; i < kGroup; i += kLanes) {
      const std::int32_t bits = std::bit_cast<std::int32_t>(x[i]) & 0x7fffffff;
      largest = bits > largest ? bits : largest;
      sum += std::bit_cast<float>(bits) * (1.0f / kGroup);
    }
    shared.size[group][lane] = sum;
    shared.largest[group][lane] = largest;
  }

  DILOCO_INLINE static std::uint16_t scale_of(const Codes& codes, Shared& shared, std::uint32_t group, std::uint32_t elements) {
    float* const size = shared.size[group];
    std::int32_t largest = 0;
    for (std::uint32_t lane = 0; lane < kLanes; ++lane) {
      largest = shared.largest[group][lane] > largest ? shared.largest[group][lane] : largest;
    }
    for (std::uint32_t step = kLanes / 2; step > 0; step /= 2) {
      for (std::uint32_t lane = 0; lane < step; ++lane) size[lane] += size[lane + step];
    }
    if (largest >= kInfBits) return kNanScale;
    const float mean_size = size[0] * (static_cast<float>(kGroup) / static_cast<float>(elements));
    if (codes.is_coarse()) return coarse_scale(std::bit_cast<float>(largest), mean_size, codes.coarseness);
    return scale_bits(codes.scale(std::bit_cast<float>(largest)));
  }

  DILOCO_INLINE static bool decodes_finite(const Codes& codes, const Shared& shared, std::uint32_t group, std::uint32_t elements) {
    if (shared.scale[group] < kHugeScale) return true;
    const float scale = bf16_value(shared.scale[group]);
    bool finite = is_finite(scale);
    for (std::uint32_t i = 0; finite && i < elements; ++i) {
      finite = is_finite(codes.value(codes.code(shared.value[group * kGroup + i], inverse(scale)), scale));
    }
    return finite;
  }

  DILOCO_INLINE static std::uint32_t byte_of(const Codes& codes, const Shared& shared, std::uint32_t group, std::uint32_t j) {
    const std::uint16_t bits = shared.scale[group];
    if (bits == kNanScale) return 0;
    const float by = inverse(bf16_value(bits));
    const float* const x = shared.value + group * kGroup;
    const std::uint32_t stride = codes.group_bytes();
    std::uint32_t byte = 0;
    for (std::uint32_t k = 0; k * stride < kGroup; ++k) byte |= codes.code(x[j + k * stride], by) << (k * codes.bits());
    return byte;
  }
};

// value <- elements [first, first + count) of `numel` quantised ones, and zeros; count <= kPiece. They may lie in two groups or blocks.
DILOCO_INLINE void load_quantised(Quantiser kind, const std::byte* in, std::uint64_t numel, std::uint64_t first, std::uint32_t count,
                                  float* value) {
  const Codes codes{kind};
  const std::uint32_t bits = codes.bits(), bytes = codes.group_bytes();
  const std::byte* packed = nullptr;
  float scale = 0.0f;
  for (std::uint32_t i = 0; i < kPiece; ++i) {
    value[i] = 0.0f;
    if (i >= count) continue;
    const auto place = static_cast<std::uint32_t>((first + i) % kGroup);
    if (i == 0 || place == 0) {
      const std::uint64_t block = (first + i) / kBlock, group = (first + i) % kBlock / kGroup, rest = numel - block * kBlock;
      const std::byte* const scales = in + block * quantised_bytes(kind, kBlock);
      scale = Bf16Element::load(scales, group);
      packed = scales + 2 * (rest < kBlock ? (rest + kGroup - 1) / kGroup : kGroups) + group * bytes;
    }
    const std::uint32_t shift = (place & ~(bytes - 1)) / (kGroup / 8);  // place / bytes * bits, without a division
    value[i] = codes.value((static_cast<std::uint32_t>(packed[place & (bytes - 1)]) >> shift) & ((1u << bits) - 1), scale);
  }
}

struct DequantiseRow {
  std::uint64_t numel = 0;
  const std::byte* in = nullptr;
  float* out = nullptr;
  Quantiser kind = Quantiser::kInt8;
};

struct Dequantise {
  Table<DequantiseRow> table;

  struct Shared {};

  DILOCO_INLINE std::uint64_t blocks() const { return table.blocks; }

  template <class Block>
  DILOCO_INLINE void operator()(Block& block, Shared&) const {
    each_piece(block, table, [&](const auto& place, std::uint32_t at, std::uint32_t count) {
      const DequantiseRow& row = table.row[place.row];
      float x[kPiece];
      load_quantised(row.kind, row.in, row.numel, place.at + at, count, x);
      store(out_f32(row.out), place.at + at, count, x);
    });
  }
};

}  // namespace diloco::kernels::cuda
