// Adoption: new weights, anchor, local values and what was sent meet in one pass.
#include <fmt/format.h>

#include <algorithm>
#include <stdexcept>

#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"
#include "diloco/learner/mover.h"

namespace diloco {
namespace {

// Elements [at, at + n) of a run as f32: in place if they are, else decoded into `scratch`.
const float* decoded(const std::byte* bytes, Codec codec, std::uint64_t at, std::uint64_t n, float* scratch) {
  if (bytes == nullptr) return nullptr;
  const std::byte* first = bytes + codec_bytes(codec, at);
  if (codec == Codec::kF32) return reinterpret_cast<const float*>(first);
  decode(codec, first, n, scratch);
  return scratch;
}

void check_fits(const ConstBufferPtr& payload, const Piece& piece) {
  const std::size_t bytes = codec_bytes(piece.codec, piece.numel);
  if (piece.byte_offset + bytes > payload->size()) {
    throw std::logic_error(fmt::format("payload of {} bytes is too short for a segment at {} of {} bytes",
                                       payload->size(), piece.byte_offset, bytes));
  }
}

std::uint64_t numel_of(Pieces pieces) {
  std::uint64_t numel = 0;
  for (const Piece& piece : pieces) numel += piece.numel;
  return numel;
}

}  // namespace

std::uint64_t Mover::adopt(const AdoptFragment& action, Pieces image, Pieces sent) {
  // Both are written; the local values are read but for `overwrite`, the anchor for `rebase`.
  const std::uint64_t floats = action.formula == AdoptFormula::kOverwrite ? 2 : action.formula == AdoptFormula::kBlend ? 3 : 4;
  std::uint64_t bytes = 0;
  runs_.clear();
  adopting_.clear();
  AdoptionRoom room;
  std::uint64_t in_room = 0;
  const std::lock_guard lock(anchor_mutex_);
  for (std::size_t i = 0; i < image.size(); ++i) {
    const Piece& piece = image[i];
    const Piece* given = action.sent && i < sent.size() ? &sent[i] : nullptr;
    if (action.image) check_fits(action.image, piece);
    if (given != nullptr) check_fits(action.sent, *given);
    if (piece.numel == 0) continue;
    bytes += piece.numel * floats * sizeof(float) + codec_bytes(piece.codec, piece.numel);
    if (given != nullptr) bytes += codec_bytes(given->codec, given->numel);
    float* local = dense(piece);
    if (local == nullptr && store_->on_device(piece.tensor)) {
      if (adopting_.empty()) room = store_->adoption_room(numel_of(image));
      next_values(action, piece, room.next + in_room);
      if (given != nullptr) decode(given->codec, action.sent->data() + given->byte_offset, given->numel, room.sent + in_room);
      adopting_.push_back({piece.slice(), anchor(piece), in_room});
      in_room += piece.numel;
      continue;
    }
    if (local == nullptr) {
      adopt_by_store(action, piece, given);
      continue;
    }
    for (std::uint64_t at = 0; at < piece.numel; at += kRun) {
      Run run;
      run.count = std::min(kRun, piece.numel - at);
      run.next_codec = piece.codec;
      if (action.image) run.next = action.image->data() + piece.byte_offset + codec_bytes(piece.codec, at);
      if (given != nullptr) {
        run.sent_codec = given->codec;
        run.sent = action.sent->data() + given->byte_offset + codec_bytes(given->codec, at);
      }
      run.anchor = anchor(piece) + at;
      run.local = local + at;
      runs_.push_back(run);
    }
  }
  if (!adopting_.empty()) store_->queue_adoption(adopting_, action.formula, action.blend_alpha, action.sent && !sent.empty());
  for (const QueuedAdoption& one : adopting_) {
    std::copy_n(room.next + one.offset, store_->numel(one.slice), anchor(one.slice.tensor) + store_->first(one.slice));
  }
  struct {
    const std::vector<Run>& runs;
    const AdoptFragment& action;
  } pass{runs_, action};
  parallel_(runs_.size(), [&pass](std::size_t i) {
    const Run& run = pass.runs[i];
    alignas(64) float next_block[kernels::kBlock], sent_block[kernels::kBlock];
    const bool change = pass.action.change && run.next != nullptr;
    const bool any_length = by_element(run.next_codec) && by_element(run.sent_codec);
    const std::uint64_t step = any_length ? kHot : kernels::kBlock;
    for (std::uint64_t at = 0; at < run.count; at += step) {
      const std::uint64_t n = std::min(step, run.count - at);
      float *anchor = run.anchor + at, *local = run.local + at;
      const float* next = anchor;
      if (change) {
        decode_onto(anchor, run.next_codec, run.next + codec_bytes(run.next_codec, at), n, next_block);
        next = next_block;
      } else if (run.next != nullptr) {
        next = decoded(run.next, run.next_codec, at, n, next_block);
      }
      switch (pass.action.formula) {
        case AdoptFormula::kOverwrite: kernels::adopt_overwrite(next, anchor, local, n); break;
        case AdoptFormula::kBlend: kernels::adopt_blend(next, pass.action.blend_alpha, anchor, local, n); break;
        case AdoptFormula::kRebase:
          kernels::adopt_rebase(next, decoded(run.sent, run.sent_codec, at, n, sent_block), anchor, local, n);
          break;
      }
    }
  });
  return bytes;
}

// What the piece is to be, dense.
void Mover::next_values(const AdoptFragment& action, const Piece& image, float* out) {
  const float* anchor = this->anchor(image);
  if (!action.image) {  // re-adoption: back to the anchor
    std::copy_n(anchor, image.numel, out);
  } else if (action.change) {
    decode_onto(anchor, image.codec, action.image->data() + image.byte_offset, image.numel, out);
  } else {
    decode(image.codec, action.image->data() + image.byte_offset, image.numel, out);
  }
}

void Mover::adopt_by_store(const AdoptFragment& action, const Piece& image, const Piece* sent) {
  const float* next = nullptr;
  if (action.image && !action.change) {
    next = values(action.image, image, &next_scratch_);
  } else {  // not in place: adopting writes the anchor that it would read
    next_values(action, image, scratch(&next_scratch_, image.numel));
    next = next_scratch_->f32();
  }
  const float* given = sent != nullptr ? values(action.sent, *sent, &sent_scratch_) : nullptr;
  switch (action.formula) {
    case AdoptFormula::kOverwrite: return store_->adopt_overwrite(image.slice(), next, anchor(image));
    case AdoptFormula::kBlend:
      return store_->adopt_blend(image.slice(), next, action.blend_alpha, anchor(image));
    case AdoptFormula::kRebase: return store_->adopt_rebase(image.slice(), next, given, anchor(image));
  }
}

// A payload's segment as f32: in place if it is f32 already (segments are aligned), else decoded.
const float* Mover::values(const ConstBufferPtr& payload, const Piece& piece, BufferPtr* buffer) {
  const std::byte* at = payload->data() + piece.byte_offset;
  if (piece.codec == Codec::kF32) return reinterpret_cast<const float*>(at);
  decode(piece.codec, at, piece.numel, scratch(buffer, piece.numel));
  return (*buffer)->f32();
}

float* Mover::scratch(BufferPtr* buffer, std::uint64_t numel) {
  if (!*buffer || (*buffer)->size() < numel * sizeof(float)) *buffer = Buffer::make(numel * sizeof(float));
  return (*buffer)->f32();
}

}  // namespace diloco
