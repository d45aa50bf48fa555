// Staging: difference, cast, finite check and checksum of a payload in one pass.
#include <algorithm>
#include <utility>

#include "diloco/base/checksum.h"
#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"
#include "diloco/learner/mover.h"

namespace diloco {
namespace {

constexpr std::uint64_t kSegmentAlignment = 64;
// Written between two updates of the checksum. They are so few that the reads which were asked for ahead keep the memory busy meanwhile.
constexpr std::uint64_t kSummedElements = 512;

// Checksums of the chunks of a payload while it is written. `at` begins a chunk.
class ChunkSums {
 public:
  ChunkSums(const StageInto& into, std::uint64_t at, bool taken) : into_(into), taken_(taken), at_(at), chunk_(at) {}

  // The payload's bytes up to `end` are in it.
  void advance(std::uint64_t end) {
    while (taken_ && at_ < end) {
      const std::uint64_t chunk_end = std::min<std::uint64_t>(chunk_ + into_.chunk_bytes, into_.out.size());
      const std::uint64_t count = std::min(end, chunk_end) - at_;
      sum_.update(into_.out.subspan(at_, count));
      at_ += count;
      if (at_ < chunk_end) continue;
      into_.image->checksums[chunk_ / into_.chunk_bytes] = sum_.digest();
      sum_.reset();
      chunk_ = at_;
    }
  }

 private:
  const StageInto& into_;
  const bool taken_;
  std::uint64_t at_, chunk_;
  Checksum sum_;
};

void note(const StageInto& into, bool finite) {
  if (into.image != nullptr) into.image->finite = into.image->finite && finite;
}

}  // namespace

std::uint64_t Mover::stage(std::span<const StageInto> payloads) {
  std::uint64_t bytes = 0;
  locals_.clear();
  blocks_.clear();
  windows_.clear();
  for (const StageInto& into : payloads) {
    if (into.image != nullptr) {
      into.image->chunk_bytes = into.chunk_bytes;
      into.image->checksums.resize((into.out.size() + into.chunk_bytes - 1) / into.chunk_bytes);
      into.image->finite = true;
    }
    const std::uint64_t floats = 2 + (into.loss.residual != nullptr) + (into.loss.left != nullptr);
    const std::size_t locals = locals_.size();
    bool late = false;
    for (const Piece& piece : into.pieces) {
      bytes += piece.numel * floats * sizeof(float) + codec_bytes(piece.codec, piece.numel);
      const float* local = dense(piece);
      locals_.push_back(by_element(piece.codec) ? local : nullptr);
      if (local == nullptr && store_->on_device(piece.tensor)) {
        late = true;
      } else if (local == nullptr) {
        note(into, store_->diff(piece.slice(), origin(piece), piece.codec, loss_of(into, piece), &into.out[piece.byte_offset]));
      } else if (!by_element(piece.codec)) {
        for (std::uint64_t at = 0; at < piece.numel; at += kRunElements) {
          blocks_.push_back({&into, &piece, local, at, std::min(kRunElements, piece.numel - at), true});
        }
      }
    }
    add_windows(into, locals, !late);
  }
  parallel_(blocks_.size(), [this](std::size_t i) {
    Blocks& run = blocks_[i];
    std::byte* out = &run.into->out[run.piece->byte_offset + codec_bytes(run.piece->codec, run.first)];
    run.finite = encode_run(*run.into, *run.piece, run.local, run.first, run.count, out);
  });
  write_windows();
  for (const Blocks& run : blocks_) note(*run.into, run.finite);
  for (const StageInto& into : payloads) {  // last: from here on the worker has the payload
    auto items = device_items(into.pieces);
    for (DeviceItem& item : items) item.anchor = origin(item.piece);
    if (!items.empty()) device_->stage(into, items);
  }
  return bytes;
}

void Mover::add_windows(const StageInto& into, std::size_t locals, bool sums) {
  // A chunk is a window, so that its checksum is one thread's; a chunk that cuts elements in two is not.
  const std::uint64_t whole = std::max<std::uint64_t>(into.out.size(), 1);
  const bool cuts = into.chunk_bytes == 0 || into.chunk_bytes % kSegmentAlignment != 0;
  const std::uint64_t size = cuts ? whole : into.chunk_bytes;
  for (std::uint64_t begin = 0; begin < into.out.size(); begin += size) {
    const std::uint64_t end = std::min<std::uint64_t>(begin + size, into.out.size());
    windows_.push_back({&into, locals, begin, end, sums && into.image != nullptr, true});
  }
}

void Mover::write_windows() {
  parallel_(windows_.size(), [this](std::size_t i) { write(windows_[i]); });
  for (const Window& window : windows_) note(*window.into, window.finite);
}

bool Mover::encode_run(const StageInto& into, const Piece& piece, const float* local, std::uint64_t first, std::uint64_t count,
                       std::byte* out) {
  const Loss loss = loss_of(into, piece, first);
  const kernels::Values values{origin(piece) + first, local + first, loss.residual, loss.left, kernels::Precision::kF32, loss.coarseness};
  return encode_checked(piece.codec, values, loss.at, count, loss.seed, out);
}

void Mover::write(Window& window) {
  const StageInto& into = *window.into;
  ChunkSums sums(into, window.begin, window.sums);
  for (std::size_t i = 0; i < into.pieces.size(); ++i) {
    const Piece& piece = into.pieces[i];
    const std::uint64_t offset = piece.byte_offset;
    if (offset >= window.end) break;
    const float* local = locals_[window.locals + i];
    if (local == nullptr) continue;
    const std::uint64_t size = codec_bytes(piece.codec, 1);
    const std::uint64_t first = window.begin > offset ? (window.begin - offset) / size : 0;
    const std::uint64_t last = std::min(piece.numel, (window.end - offset) / size);
    for (std::uint64_t e = first; e < last; e += kSummedElements) {
      const std::uint64_t n = std::min(kSummedElements, last - e);
      window.finite &= encode_run(into, piece, local, e, n, &into.out[offset + e * size]);
      sums.advance(offset + (e + n) * size);  // also the padding before it, and what was encoded in blocks
    }
  }
  sums.advance(window.end);
}

}  // namespace diloco
