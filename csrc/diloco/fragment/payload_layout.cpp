#include <algorithm>
#include <cmath>

#include "diloco/base/errors.h"
#include "diloco/fragment/buffers.h"
#include "diloco/fragment/plan.h"
#include "diloco/kernels/kernels.h"

namespace diloco {
namespace {

constexpr double kCoarsenessThatHalves = 10.0;

Codec of_wire_dtype(WireDtype dtype, const TensorSpec& tensor) {
  switch (dtype) {
    case WireDtype::kF32: return Codec::kF32;
    case WireDtype::kBf16: return Codec::kBf16;
    case WireDtype::kParam: return tensor.dtype == Dtype::kBf16 ? Codec::kBf16 : Codec::kF32;
    case WireDtype::kInt8: return Codec::kInt8;
    case WireDtype::kInt4: return Codec::kInt4;
  }
  return Codec::kF32;
}

Codec segment_codec(PayloadKind kind, const TensorSpec& tensor, const Settings& settings) {
  if (tensor.buffer) return Codec::kF32;
  switch (kind) {
    case PayloadKind::kContribution:
      return tensor.shape.size() < 2 ? Codec::kF32 : of_wire_dtype(settings.wire_dtype, tensor);
    case PayloadKind::kOwn:
    case PayloadKind::kAnchor: return Codec::kF32;
    case PayloadKind::kImage:
      return settings.sends_changes() ? Codec::kF32 : of_wire_dtype(settings.downlink_dtype, tensor);
    case PayloadKind::kHalfImage: return tensor.shape.size() < 2 ? Codec::kF32 : Codec::kBf16;
    case PayloadKind::kHalfChange:
    case PayloadKind::kChange:
      return tensor.shape.size() < 2 ? Codec::kF32 : of_wire_dtype(settings.downlink_dtype, tensor);
  }
  return Codec::kF32;
}

}  // namespace

const std::vector<std::string>& codec_names() {
  static const std::vector<std::string> names = {"f32", "bf16", "int8", "int4"};
  return names;
}

std::uint64_t codec_bytes(Codec codec, std::uint64_t n) {
  using kernels::Quantiser;
  switch (codec) {
    case Codec::kF32: return 4 * n;
    case Codec::kBf16: return 2 * n;
    case Codec::kInt8: return kernels::quantised_bytes(Quantiser::kInt8, n);
    case Codec::kInt4:
    case Codec::kRetiredE3m0: return kernels::quantised_bytes(Quantiser::kInt4, n);
    case Codec::kRetiredInt2: return (n + 127) / 128 * 34;
    case Codec::kRetiredSign1: return (n + 127) / 128 * 18;
    case Codec::kRetiredTopK: return 2 * ((n + 4095) / 4096 + (n * 127 + 4095) / 4096);  // a scale and 127 words for a full block
  }
  return 0;
}

double packed_share(kernels::Coarseness coarseness) { return std::exp2(-coarseness / kCoarsenessThatHalves); }

kernels::Coarseness coarseness_for_share(double share) {
  return static_cast<kernels::Coarseness>(std::clamp<double>(std::round(-kCoarsenessThatHalves * std::log2(share)), 0.0, kernels::kMostCoarseness));
}

std::uint64_t PayloadLayout::packed_bytes(kernels::Coarseness coarseness) const {
  return bytes - int4_bytes + static_cast<std::uint64_t>(static_cast<double>(int4_bytes) * packed_share(coarseness));
}

PayloadLayout payload_layout(const Layout& layout, const Plan& plan, FragmentId fragment, PayloadKind kind,
                             const Settings& settings) {
  PayloadLayout result;
  if (kind == PayloadKind::kOwn) return result;
  for (const std::uint32_t index : plan.fragments.at(fragment).tensors) {
    const TensorSpec& tensor = layout.tensors.at(index);
    Segment segment;
    segment.tensor = index;
    segment.buffer = tensor.buffer;
    segment.verbatim = is_verbatim(tensor);
    segment.codec = segment_codec(kind, tensor, settings);
    segment.halved = segment_codec(PayloadKind::kHalfImage, tensor, settings) == Codec::kBf16;
    segment.rows = plan.fragments[fragment].rows_of(index);
    segment.first = first_element(tensor, segment.rows);
    segment.numel = numel_of(tensor, segment.rows);
    segment.element_offset = result.numel;
    segment.byte_offset = segment_start(result.bytes);
    result.numel += segment.numel;
    result.bytes = segment.byte_offset + codec_bytes(segment.codec, segment.numel);
    if (segment.codec == Codec::kInt4) result.int4_bytes += result.bytes - segment.byte_offset;
    result.segments.push_back(segment);
  }
  return result;
}

PayloadLayouts payload_layouts(const Layout& layout, const Plan& plan, const Settings& settings) {
  PayloadLayouts result(plan.size());
  for (FragmentId p = 0; p < plan.size(); ++p) {
    for (std::size_t kind = 0; kind < kPayloadKinds; ++kind) {
      result[p][kind] = payload_layout(layout, plan, p, static_cast<PayloadKind>(kind), settings);
    }
  }
  return result;
}

std::uint64_t largest_payload(const PayloadLayouts& payloads, PayloadKind kind) {
  std::uint64_t largest = 0;
  for (const auto& of_fragment : payloads) largest = std::max(largest, of_fragment[static_cast<std::size_t>(kind)].bytes);
  return largest;
}

}  // namespace diloco
