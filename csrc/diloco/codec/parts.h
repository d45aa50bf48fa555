// Codecs that work in blocks, for islands whose ranks hold parts of the tensors. A block's bytes cannot be divided. So upwards every rank
// encodes its own elements in blocks of their own, and downwards it is sent the blocks of the whole that cover its elements.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "diloco/fragment/part.h"

namespace diloco {

bool has_blocks(const PayloadLayout& layout);

// How the syncer keeps such a contribution: as the ranks have encoded it, each box once. It is decoded when it is merged.
class PartedLayout {
 public:
  struct Piece {
    std::size_t segment = 0;  // of the whole fragment
    Codec codec = Codec::kF32;
    std::uint64_t sent_at = 0, kept_at = 0;  // bytes in the rank's payload, and in what is kept
    BoxRuns box;
    bool buffer = false;  // Segment::buffer
  };

  // `whole`: the layout of an unsharded contribution. `parts` have no parts_fault(), and `owned` are their owners().
  PartedLayout(const Layout& layout, const PayloadLayout& whole, const std::vector<Part>& parts,
               const std::vector<std::vector<bool>>& owned);

  std::uint64_t bytes() const { return bytes_; }
  std::uint64_t bytes_sent_by(std::size_t part) const { return sent_.at(part); }
  std::size_t segments() const { return of_segment_.size(); }
  const std::vector<Piece>& pieces() const { return pieces_; }

  // Copies bytes [offset, offset + in.size()) of a rank's payload to their places in `kept`.
  void keep(std::size_t part, std::uint64_t offset, std::span<const std::byte> in, std::byte* kept) const;
  // Elements [begin, begin + count) of a segment of the whole fragment.
  void decode(const std::byte* kept, std::size_t segment, std::uint64_t begin, std::uint64_t count, float* out) const;

 private:
  std::vector<Piece> pieces_;
  std::vector<std::size_t> first_of_part_;            // in pieces_, and one behind the last part
  std::vector<std::vector<std::size_t>> of_segment_;  // the same
  std::vector<std::uint64_t> sent_;
  std::uint64_t bytes_ = 0;
};

// A rank's end of a compressed downlink.
class PartOfChange {
 public:
  // `change`: the layout of the whole fragment's. `image`: that of the part's image, which is all f32.
  PartOfChange(const Layout& layout, const PayloadLayout& change, const Part& part, const PayloadLayout& image);

  // From what a PartMap has cut of the change to the change of the rank's own elements, laid out as its image.
  BufferPtr decode(const std::byte* cut) const;

 private:
  struct Piece {
    Codec codec = Codec::kF32;
    std::uint64_t in = 0, out = 0;     // bytes
    std::uint64_t first = 0, end = 0;  // covering_blocks()
    BoxRuns box;
  };
  std::vector<Piece> pieces_;
  std::uint64_t bytes_ = 0;
};

}  // namespace diloco
