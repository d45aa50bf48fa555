#include "diloco/codec/codec.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "diloco/codec/quantiser.h"
#include "diloco/codec/retired.h"
#include "diloco/kernels/quantised.h"

namespace diloco {

namespace {

void encode_f32(const kernels::Values& values, std::uint64_t numel, std::byte* out) {
  if (values.local == nullptr) {
    std::memcpy(out, values.anchor, numel * sizeof(float));
  } else {
    kernels::displacement(values.precision, values.anchor, values.local, numel, out);
  }
  if (values.left) std::fill_n(values.left, numel, 0.0f);
}

bool plain(const kernels::Values& values, std::uint64_t seed) {
  return values.residual == nullptr && values.left == nullptr && seed == 0 && values.precision == kernels::Precision::kF32;
}

}  // namespace

void encode(Codec codec, const kernels::Values& values, std::uint64_t at, std::uint64_t numel, std::uint64_t seed,
            std::byte* out) {
  if (numel == 0) return;
  switch (codec) {
    case Codec::kF32: return encode_f32(values, numel, out);
    case Codec::kBf16:
      if (!plain(values, seed)) return kernels::encode_bf16(values, at, numel, seed, out);
      if (values.local == nullptr) return kernels::f32_to_bf16(values.anchor, numel, out);
      kernels::fragment_diff_bf16(values.anchor, values.local, numel, out);
      return;
    case Codec::kInt8:
    case Codec::kInt4: return kernels::quantise(quantiser_of(codec).value(), values, numel, out);
    default: return encode_retired(codec, values.anchor, values.local, numel, out);
  }
}

bool encode_checked(Codec codec, const kernels::Values& values, std::uint64_t at, std::uint64_t numel, std::uint64_t seed,
                    std::byte* out) {
  if (by_element(codec) && plain(values, seed) && values.local != nullptr) {
    return codec == Codec::kF32 ? kernels::fragment_diff_f32(values.anchor, values.local, numel, out)
                                : kernels::fragment_diff_bf16(values.anchor, values.local, numel, out);
  }
  encode(codec, values, at, numel, seed, out);
  return all_finite(codec, out, numel);
}

bool all_finite(Codec codec, const std::byte* in, std::uint64_t numel) {
  if (by_element(codec)) return kernels::all_finite(in, codec == Codec::kBf16, numel);
  if (const auto kind = quantiser_of(codec); kind && kernels::surely_finite(*kind, in, numel)) return true;
  bool finite = true;
  std::array<float, kernels::kBlock> back;
  for (std::uint64_t begin = 0; begin < numel; begin += kernels::kBlock) {
    const std::uint64_t count = std::min(kernels::kBlock, numel - begin);
    decode(codec, in + codec_bytes(codec, begin), count, back.data());
    finite &= kernels::all_finite(reinterpret_cast<const std::byte*>(back.data()), false, count);
  }
  return finite;
}

void encode(Codec codec, const float* in, std::uint64_t numel, std::byte* out) { encode(codec, {.anchor = in}, 0, numel, 0, out); }

void decode(Codec codec, const std::byte* in, std::uint64_t numel, float* out) {
  if (numel == 0) return;
  switch (codec) {
    case Codec::kF32: std::memcpy(out, in, numel * sizeof(float)); return;
    case Codec::kBf16: return kernels::bf16_to_f32(in, numel, out);
    case Codec::kInt8:
    case Codec::kInt4: return kernels::dequantise(quantiser_of(codec).value(), in, numel, out);
    default: return decode_retired(codec, in, numel, out);
  }
}

void decode_onto(const float* base, Codec codec, const std::byte* in, std::uint64_t numel, float* out) {
  if (const auto kind = quantiser_of(codec)) return kernels::dequantise_onto(base, *kind, in, numel, out);
  std::array<float, kernels::kBlock> change;
  for (std::uint64_t begin = 0; begin < numel; begin += kernels::kBlock) {
    const std::uint64_t count = std::min(kernels::kBlock, numel - begin);
    decode(codec, in + codec_bytes(codec, begin), count, change.data());
    kernels::add(base + begin, change.data(), count, out + begin);
  }
}

bool is_dense(const PayloadLayout& layout) {
  return std::all_of(layout.segments.begin(), layout.segments.end(), [](const Segment& segment) {
    return segment.codec == Codec::kF32 && segment.byte_offset == segment.element_offset * sizeof(float);
  });
}

void clear_padding(const PayloadLayout& layout, std::byte* payload) {
  std::uint64_t written = 0;
  for (const Segment& segment : layout.segments) {
    if (segment.byte_offset > written) std::memset(payload + written, 0, segment.byte_offset - written);
    written = segment.byte_offset + codec_bytes(segment.codec, segment.numel);
  }
}

void encode_payload(const PayloadLayout& layout, const float* dense, std::byte* payload) {
  clear_padding(layout, payload);
  for (const Segment& segment : layout.segments) {
    encode(segment.codec, dense + segment.element_offset, segment.numel, payload + segment.byte_offset);
  }
}

void decode_payload(const PayloadLayout& layout, const std::byte* payload, float* dense) {
  for (const Segment& segment : layout.segments) {
    decode(segment.codec, payload + segment.byte_offset, segment.numel, dense + segment.element_offset);
  }
}

}  // namespace diloco
