#include "diloco/merge/arrival_screen.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>

#include "diloco/codec/codec.h"
#include "diloco/kernels/int4_blocks.h"
#include "diloco/kernels/kernels.h"
#include "diloco/merge/segment_merge.h"

namespace diloco {

using kernels::kBlock;

namespace {

float peak_of(const Segment& segment, const std::byte* payload) {
  alignas(64) std::array<float, kBlock> decoded;
  float peak = 0.0F;
  for (std::uint64_t begin = 0; begin < segment.numel; begin += kBlock) {
    const std::uint64_t count = std::min(kBlock, segment.numel - begin);
    decode(segment.codec, payload + segment.byte_offset + codec_bytes(segment.codec, begin), count, decoded.data());
    for (const float value : std::span(decoded).first(count)) peak = std::max(peak, std::abs(value));
  }
  return peak;
}

}  // namespace

void block_squares(Codec codec, const std::byte* payload, std::uint64_t n, double* squares) {
  if (by_element(codec)) return kernels::block_squares(payload, codec == Codec::kBf16, n, squares);
  alignas(64) std::array<float, kBlock> decoded;
  for (std::uint64_t begin = 0; begin < n; begin += kBlock) {
    const std::uint64_t count = std::min(kBlock, n - begin);
    const std::byte* block = payload + codec_bytes(codec, begin);
    const auto known = codec == Codec::kInt4 && count == kBlock ? kernels::int4_block_squares(block) : std::nullopt;
    if (!known) decode(codec, block, count, decoded.data());
    squares[begin / kBlock] = known ? *known : kernels::norm_squared_f32(decoded.data(), count);
  }
}

ArrivalScreen::ArrivalScreen(const PayloadLayout& layout) : norms_(layout.segments.size()) {
  parts_.reserve(norms_);
  for (const Segment& segment : layout.segments) add(segment, parts_.size());
}

ArrivalScreen::ArrivalScreen(const PartedLayout& layout) : norms_(layout.segments()) {
  for (const auto& piece : layout.pieces()) {
    add({.codec = piece.codec, .numel = piece.box.size(), .byte_offset = piece.kept_at, .buffer = piece.buffer}, piece.segment);
  }
}

void ArrivalScreen::add(const Segment& segment, std::size_t norm) {
  parts_.push_back({segment, squares_.size(), codec_bytes(segment.codec, kBlock), codec_bytes(segment.codec, segment.numel), norm});
  squares_.resize(squares_.size() + (segment.numel + kBlock - 1) / kBlock);
  done_.resize(squares_.size());
}

void ArrivalScreen::square(std::size_t index, std::uint64_t offset, std::span<const std::byte> bytes) {
  const Part& part = parts_[index];
  const Segment& segment = part.segment;
  const std::uint64_t from = segment.byte_offset, end = offset + bytes.size();
  const std::uint64_t blocks = (segment.numel + kBlock - 1) / kBlock;
  const std::uint64_t first = offset > from ? (offset - from + part.block_bytes - 1) / part.block_bytes : 0;
  const std::uint64_t last = end >= from + part.bytes ? blocks : end > from ? (end - from) / part.block_bytes : 0;
  for (std::uint64_t block = first; block < last;) {
    if (done_[part.first + block]) {
      ++block;
      continue;
    }
    std::uint64_t stop = block;
    while (stop < last && !done_[part.first + stop]) done_[part.first + stop++] = true;
    const std::uint64_t count = std::min(stop * kBlock, segment.numel) - block * kBlock;
    block_squares(segment.codec, bytes.data() + (from + block * part.block_bytes - offset), count,
                  squares_.data() + part.first + block);
    block = stop;
  }
}

void ArrivalScreen::arrived(std::uint64_t offset, std::span<const std::byte> bytes) {
  const std::uint64_t end = offset + bytes.size();
  auto part = std::partition_point(parts_.begin(), parts_.end(), [&](const Part& p) { return p.segment.byte_offset + p.bytes <= offset; });
  for (; part != parts_.end() && part->segment.byte_offset < end; ++part) {
    square(static_cast<std::size_t>(part - parts_.begin()), offset, bytes);
  }
}

ScreenResult ArrivalScreen::finish(const std::byte* payload) {
  ScreenResult result;
  result.finite = true;
  result.norms.resize(norms_);
  result.peaks.resize(norms_);
  for (std::size_t i = 0; i < parts_.size(); ++i) {
    const Part& part = parts_[i];
    const Segment& segment = part.segment;
    square(i, segment.byte_offset, {payload + segment.byte_offset, part.bytes});
    const auto first = squares_.begin() + static_cast<std::ptrdiff_t>(part.first);
    const auto blocks = static_cast<std::ptrdiff_t>((segment.numel + kBlock - 1) / kBlock);
    if (segment.buffer && all_finite(segment.codec, payload + segment.byte_offset, segment.numel)) {
      result.peaks[part.norm] = std::max(result.peaks[part.norm], peak_of(segment, payload));
      continue;
    }
    result.norms[part.norm] += std::accumulate(first, first + blocks, 0.0);
  }
  for (double& squared : result.norms) {
    result.finite = result.finite && std::isfinite(squared);
    squared = std::sqrt(squared);
  }
  return result;
}

ScreenResult screen(const PayloadLayout& layout, const std::byte* payload) { return ArrivalScreen(layout).finish(payload); }

}  // namespace diloco
