#include "diloco/codec/parts.h"

#include <algorithm>
#include <array>
#include <cstring>

#include "diloco/codec/codec.h"

namespace diloco {
namespace {

using kernels::kBlock;

// Calls visit(begin, end, values) for the elements [from, to) of `numel` encoded ones, block by block; values[0] is element `begin`.
template <class F>
void each_block(Codec codec, const std::byte* in, std::uint64_t numel, std::uint64_t from, std::uint64_t to, const F& visit) {
  alignas(64) std::array<float, kBlock> values;
  while (from < to) {
    const std::uint64_t block = from / kBlock * kBlock, end = std::min(block + kBlock, to);
    decode(codec, in + codec_bytes(codec, block), std::min(kBlock, numel - block), values.data());
    visit(from, end, values.data() + (from - block));
    from = end;
  }
}

}  // namespace

bool has_blocks(const PayloadLayout& layout) {
  return !std::ranges::all_of(layout.segments, [](const Segment& segment) { return by_element(segment.codec); });
}

PartedLayout::PartedLayout(const Layout& layout, const PayloadLayout& whole, const std::vector<Part>& parts,
                           const std::vector<std::vector<bool>>& owned)
    : of_segment_(whole.segments.size()) {
  for (std::size_t part = 0; part < parts.size(); ++part) {
    first_of_part_.push_back(pieces_.size());
    std::uint64_t sent = 0;
    for (std::size_t i = 0; i < whole.segments.size(); ++i) {
      const Segment& segment = whole.segments[i];
      Piece piece{i, segment.codec, segment_start(sent), bytes_, runs_of(layout, segment, parts[part]), segment.buffer};
      const std::uint64_t bytes = codec_bytes(segment.codec, piece.box.size());
      sent = piece.sent_at + bytes;
      if (bytes == 0 || !owned[part][segment.tensor]) continue;
      bytes_ += bytes;
      of_segment_[i].push_back(pieces_.size());
      pieces_.push_back(std::move(piece));
    }
    sent_.push_back(sent);
  }
  first_of_part_.push_back(pieces_.size());
}

void PartedLayout::keep(std::size_t part, std::uint64_t offset, std::span<const std::byte> in, std::byte* kept) const {
  for (std::size_t i = first_of_part_.at(part); i < first_of_part_.at(part + 1); ++i) {
    const Piece& piece = pieces_[i];
    const std::uint64_t from = std::max(offset, piece.sent_at);
    const std::uint64_t to = std::min(offset + in.size(), piece.sent_at + codec_bytes(piece.codec, piece.box.size()));
    if (from < to) std::memcpy(kept + piece.kept_at + (from - piece.sent_at), in.data() + (from - offset), to - from);
  }
}

void PartedLayout::decode(const std::byte* kept, std::size_t segment, std::uint64_t begin, std::uint64_t count, float* out) const {
  for (const std::size_t i : of_segment_[segment]) {
    const Piece& piece = pieces_[i];
    const BoxRuns& box = piece.box;
    if (box.end() <= begin || box.first() >= begin + count) continue;
    each_block(piece.codec, kept + piece.kept_at, box.size(), box.before(begin), box.before(begin + count),
               [&](std::uint64_t from, std::uint64_t to, const float* values) {
                 box.each(from, to, [&](std::uint64_t own, std::uint64_t place, std::uint64_t length) {
                   std::copy_n(values + (own - from), length, out + (place - begin));
                 });
               });
  }
}

PartOfChange::PartOfChange(const Layout& layout, const PayloadLayout& change, const Part& part, const PayloadLayout& image)
    : bytes_(image.bytes) {
  const PartMap cut(layout, change, part);
  for (std::size_t i = 0; i < change.segments.size(); ++i) {
    const Segment& segment = change.segments[i];
    BoxRuns box = runs_of(layout, segment, part);
    const auto [first, end] = covering_blocks(box, segment);
    pieces_.push_back({segment.codec, cut.begin_of(i), image.segments.at(i).byte_offset, first, end, std::move(box)});
  }
}

BufferPtr PartOfChange::decode(const std::byte* cut) const {
  const BufferPtr change = Buffer::make(bytes_);
  for (const Piece& piece : pieces_) {
    float* const out = change->f32() + (piece.out / sizeof(float));
    if (by_element(piece.codec)) {
      diloco::decode(piece.codec, cut + piece.in, piece.box.size(), out);
      continue;
    }
    const std::uint64_t numel = piece.end - piece.first;
    each_block(piece.codec, cut + piece.in, numel, 0, numel, [&](std::uint64_t from, std::uint64_t to, const float* values) {
      const std::uint64_t begin = piece.first + from;
      piece.box.each(
          piece.box.before(begin), piece.box.before(piece.first + to),
          [&](std::uint64_t own, std::uint64_t place, std::uint64_t length) { std::copy_n(values + (place - begin), length, out + own); });
    });
  }
  return change;
}

}  // namespace diloco
