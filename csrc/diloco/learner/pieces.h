// The pieces of a payload, and what is computed on a run of their elements when they are staged or adopted.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "diloco/core/learner_core.h"
#include "diloco/kernels/kernels.h"
#include "diloco/learner/parameter_store.h"

namespace diloco {

inline constexpr std::uint64_t kRunElements = 16 * kernels::kBlock;  // that a thread does at a time
// Elements between two looks at something else: all that is read and written stays in the first-level cache, and the processor
// fetches the next ones meanwhile.
inline constexpr std::uint64_t kHotElements = kernels::kBlock / 2;

// One tensor's segment of a payload, in the store's terms.
struct Piece {
  std::uint32_t tensor = 0;  // index in the store's layout
  Codec codec = Codec::kF32;
  std::uint64_t numel = 0;
  std::uint64_t byte_offset = 0;
  std::uint64_t element_offset = 0;   // in the fragment
  std::optional<Rows> rows = {};      // of the tensor; none: all of it
  std::uint64_t first = 0;            // first element in the tensor
  std::uint64_t lead = 0, trail = 0;  // elements of other ranks that share its first and its last block; only in a change
  bool buffer = false;                // Segment::buffer
  bool halved = false;                // Segment::halved
  kernels::Precision precision = kernels::Precision::kF32;
  TensorRows slice() const { return {tensor, rows}; }
};
using Pieces = std::span<const Piece>;

// The blocks of a payload that hold elements [first, first + count) of a piece. `first` is a multiple of kernels::kBlock.
struct Covering {
  Covering(const Piece& piece, std::uint64_t first, std::uint64_t count);

  std::uint64_t numel;  // with the piece's lead
  std::uint64_t byte_offset, bytes;
};

// Turns the pieces of a rank's image into those of what the rank is sent of a change, which then needs no PartOfChange. Returns false and
// changes nothing if the rank's elements do not lie together in every quantised tensor.
bool point_into_change(const Layout& layout, const PayloadLayout& change, const Part& part, std::span<Piece> pieces);

// One payload for stage() to write.
struct StageInto {
  Pieces pieces;
  std::span<std::byte> out;      // as long as the payload, whose padding is zero
  Loss loss = {};                // of the fragment, dense
  StagedImage* image = nullptr;  // if given: gets checksums of chunks of `chunk_bytes`, and whether all is finite
  std::uint64_t chunk_bytes = 0;
};

// Of a piece's elements from `first` on.
Loss loss_of(const StageInto& into, const Piece& piece, std::uint64_t first = 0);

// A run of elements that are adopted.
struct AdoptRun {
  // Elements [first, first + length) of a piece. `first` is a multiple of kernels::kBlock, and `sent_piece` may be null.
  AdoptRun(const AdoptFragment& action, const Piece& piece, const Piece* sent_piece, std::uint64_t first, std::uint64_t length);

  const std::byte *next = nullptr, *sent = nullptr;  // null: the anchor; nothing
  Codec next_codec = Codec::kF32, sent_codec = Codec::kF32;
  float *anchor = nullptr, *local = nullptr;  // at the run's first element
  std::uint64_t count = 0;
  std::uint64_t lead = 0, encoded = 0;  // elements at `next`: before the run, and in all
  bool rounds = false;                  // the sum of anchor and change to bf16
  kernels::Precision precision = kernels::Precision::kF32;
};

// out <- what the run is to be. `out` may be its anchor.
void write_next(const AdoptFragment& action, const AdoptRun& run, float* out);

// local <- formula(next, local, anchor, sent), and anchor <- next.
void adopt_run(const AdoptFragment& action, const AdoptRun& run);

// Every formula is local <- keep * local + correction, where the correction does not depend on the local values. That form can
// differ from adopt_run() in the last bit. Under rebase, the correction for a change depends on the anchor only if it rounds, or if
// the parameter has 16 bits.
float keep_of(const AdoptFragment& action);
// False where that form would not do, because the displacement may shrink by less than 16 bits resolve. The rounding then depends on the
// local values (kernels.h).
bool has_correction(const AdoptFragment& action, const Piece& piece);
void write_correction(const AdoptFragment& action, const AdoptRun& run);  // into run.local
void advance_anchor(const AdoptFragment& action, const AdoptRun& run);    // anchor <- next

}  // namespace diloco
