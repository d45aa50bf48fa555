// int2, sign1 and e3m0 have int4's blocks and groups, with 2, 1 and 4 bits for a code. Byte j of a group of b bytes holds the elements
// j, j + b and so on, from its lowest bits up. A block of topk has one scale, and then 16 bits for each of its largest elements, in
// ascending order: the index plus 4096 times a code of int4.
#include "diloco/codec/retired.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstring>
#include <numeric>
#include <span>
#include <vector>

namespace diloco {
namespace {

using kernels::kGroup;
using Span = std::span<const float>;

float scale_at(const std::byte* in) {
  float scale = 0.0F;
  kernels::bf16_to_f32(in, 1, &scale);
  return scale;
}

// Stores a scale in bf16, and returns the inverse of what is stored.
float put_scale(float scale, std::byte* out) {
  kernels::f32_to_bf16(&scale, 1, out);
  if (scale_at(out) >= 0x1p-126F) return 1.0F / scale_at(out);
  std::memset(out, 0, 2);
  return 0.0F;
}

float largest_magnitude(Span x) {
  return std::abs(std::ranges::max(x, {}, [](float value) { return std::abs(value); }));
}

// The order of the sum is that of the vectorised original.
float mean_magnitude(Span x) {
  std::array<float, 16> lanes{};
  for (std::size_t i = 0; i < x.size(); ++i) lanes[i % lanes.size()] += std::abs(x[i]) * (1.0F / kGroup);
  for (std::size_t step = lanes.size() / 2; step > 0; step /= 2) {
    for (std::size_t lane = 0; lane < step; ++lane) lanes[lane] += lanes[lane + step];
  }
  return lanes[0] * (static_cast<float>(kGroup) / static_cast<float>(x.size()));
}

unsigned code_of(Codec codec, float x, float inverse) {
  if (codec == Codec::kRetiredSign1) return x < 0.0F ? 1 : 0;
  const float steps = x * inverse;
  if (codec == Codec::kRetiredInt2) return static_cast<unsigned>(std::fmin(std::fmax(steps + 2.0F, 0.0F), 3.0F));
  const int exponent = ((std::bit_cast<std::int32_t>(std::fmin(std::abs(steps), 2.0F)) + 0x400000) >> 23) - 120;
  return (std::signbit(steps) ? 8 : 0) | (std::abs(steps) < 0x1p-7F ? 0 : std::max(exponent, 1));
}

float level_of(Codec codec, unsigned code) {
  if (codec == Codec::kRetiredSign1) return code == 0 ? 1.0F : -1.0F;
  if (codec == Codec::kRetiredInt2) return static_cast<float>(code) - 1.5F;
  const float size = code % 8 == 0 ? 0.0F : std::ldexp(1.0F, static_cast<int>(code % 8) - 7);
  return code < 8 ? size : -size;
}

// Where the code of element i lies in a block of n elements.
struct CodePlace {
  std::uint64_t byte, shift, mask;
};

CodePlace code_place(Codec codec, std::uint64_t n, std::uint64_t i) {
  const std::uint64_t bytes = codec_bytes(codec, kGroup) - 2, bits = 8 * bytes / kGroup, groups = (n + kGroup - 1) / kGroup;
  return {(2 * groups) + (i / kGroup * bytes) + (i % bytes), i % kGroup / bytes * bits, (1U << bits) - 1};
}

void encode_groups(Codec codec, Span x, std::byte* out) {
  std::memset(out, 0, codec_bytes(codec, x.size()));
  for (std::uint64_t begin = 0; begin < x.size(); begin += kGroup) {
    const Span group = x.subspan(begin, std::min(kGroup, x.size() - begin));
    const float size = codec == Codec::kRetiredE3m0 ? largest_magnitude(group) : mean_magnitude(group);
    const float inverse = put_scale(codec == Codec::kRetiredInt2 ? 1.25F * size : size, out + (begin / kGroup * 2));
    for (std::uint64_t i = begin; i < begin + group.size(); ++i) {
      const CodePlace place = code_place(codec, x.size(), i);
      out[place.byte] |= static_cast<std::byte>(code_of(codec, x[i], inverse) << place.shift);
    }
  }
}

void decode_groups(Codec codec, const std::byte* in, std::span<float> out) {
  for (std::uint64_t i = 0; i < out.size(); ++i) {
    const CodePlace place = code_place(codec, out.size(), i);
    out[i] = level_of(codec, (std::to_integer<unsigned>(in[place.byte]) >> place.shift) & place.mask) * scale_at(in + (i / kGroup * 2));
  }
}

std::vector<std::uint16_t> topk_words(std::uint64_t n) { return std::vector<std::uint16_t>((codec_bytes(Codec::kRetiredTopK, n) / 2) - 1); }

void encode_topk(Span x, std::byte* out) {
  std::vector<std::uint16_t> order(x.size()), words = topk_words(x.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, std::greater(), [x](std::uint16_t i) { return std::bit_cast<std::uint32_t>(std::abs(x[i])); });
  std::copy_n(order.begin(), words.size(), words.begin());
  std::ranges::sort(words);
  const float inverse = put_scale(largest_magnitude(x) / 7.0F, out);
  for (std::uint16_t& word : words) word |= static_cast<std::uint16_t>((std::lrint(x[word] * inverse) & 15) << 12);
  std::memcpy(out + 2, words.data(), 2 * words.size());
}

void decode_topk(const std::byte* in, std::span<float> out) {
  std::vector<std::uint16_t> words = topk_words(out.size());
  std::memcpy(words.data(), in + 2, 2 * words.size());
  std::ranges::fill(out, 0.0F);
  for (const std::uint16_t word : words) {
    if (const std::size_t i = word & 4095; i < out.size()) out[i] = static_cast<float>(((word >> 12) ^ 8) - 8) * scale_at(in);
  }
}

}  // namespace

std::optional<Codec> retired_codec(std::string_view name) {
  if (name == "int2") return Codec::kRetiredInt2;
  if (name == "sign1") return Codec::kRetiredSign1;
  if (name == "e3m0") return Codec::kRetiredE3m0;
  if (name == "topk") return Codec::kRetiredTopK;
  return std::nullopt;
}

PayloadLayout with_retired(Codec codec, PayloadLayout layout) {
  layout.bytes = layout.int4_bytes = 0;
  for (Segment& segment : layout.segments) {
    if (segment.codec == Codec::kInt4) segment.codec = codec;
    segment.byte_offset = segment_start(layout.bytes);
    layout.bytes = segment.byte_offset + codec_bytes(segment.codec, segment.numel);
  }
  return layout;
}

void encode_retired(Codec codec, const float* anchor, const float* local, std::uint64_t numel, std::byte* out) {
  for (std::uint64_t begin = 0; begin < numel; begin += kernels::kBlock) {
    std::vector<float> x(std::min(kernels::kBlock, numel - begin));
    std::transform(anchor + begin, anchor + begin + x.size(), local + begin, x.begin(), std::minus());
    std::byte* const block = out + codec_bytes(codec, begin);
    codec == Codec::kRetiredTopK ? encode_topk(x, block) : encode_groups(codec, x, block);
  }
}

void decode_retired(Codec codec, const std::byte* in, std::uint64_t numel, float* out) {
  for (std::uint64_t begin = 0; begin < numel; begin += kernels::kBlock) {
    const std::span values(out + begin, std::min(kernels::kBlock, numel - begin));
    const std::byte* const block = in + codec_bytes(codec, begin);
    codec == Codec::kRetiredTopK ? decode_topk(block, values) : decode_groups(codec, block, values);
  }
}

}  // namespace diloco
