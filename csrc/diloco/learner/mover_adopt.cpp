// Adoption: new weights, anchor, local values and what was sent meet in one pass.
#include <fmt/format.h>

#include <algorithm>
#include <stdexcept>

#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"
#include "diloco/learner/mover.h"

namespace diloco {
namespace {

void check_fits(const ConstBufferPtr& payload, const Piece& piece) {
  const std::size_t bytes = Covering(piece, 0, piece.numel).bytes;
  if (piece.byte_offset + bytes > payload->size()) {
    throw std::logic_error(fmt::format("payload of {} bytes is too short for a segment at {} of {} bytes",
                                       payload->size(), piece.byte_offset, bytes));
  }
}

}  // namespace

std::uint64_t Mover::adopt(const AdoptFragment& given, Pieces image, Pieces sent, const PartOfChange* part_of_change) {
  if (!given.sent) sent = {};
  std::vector<std::pair<std::size_t, ParameterStore::BufferAdoption>> buffers;
  for (std::size_t i = 0; i < image.size(); ++i) {
    if (image[i].buffer && image[i].numel > 0) buffers.emplace_back(i, store_->begin_buffer_adoption(image[i].slice()));
  }
  const auto items = device_items(image, sent);
  const auto applied = device_ ? device_->adopt_prepared(given, items.size()) : std::nullopt;
  AdoptFragment action = applied.value_or(given);
  if (!applied && part_of_change != nullptr) action.image = part_of_change->decode(given.image->data());
  for (const Piece& piece : action.image ? image : Pieces()) check_fits(action.image, piece);
  for (const Piece& piece : sent) check_fits(action.sent, piece);
  if (device_ && !applied) device_->adopt_now(action, items, part_of_change != nullptr);

  // Both are written; the local values are read but for `overwrite`, the anchor for `rebase`.
  const std::uint64_t floats = action.formula == AdoptFormula::kOverwrite ? 2 : action.formula == AdoptFormula::kBlend ? 3 : 4;
  std::uint64_t bytes = 0;
  runs_.clear();
  std::unique_lock lock(anchor_mutex_, std::defer_lock);  // only for host tensors: the worker may hold it for a whole pass
  for (std::size_t i = 0; i < image.size(); ++i) {
    const Piece& piece = image[i];
    const Piece* sent_piece = i < sent.size() ? &sent[i] : nullptr;
    if (piece.numel == 0) continue;
    bytes += piece.numel * floats * sizeof(float) + codec_bytes(piece.codec, piece.numel);
    if (sent_piece != nullptr) bytes += codec_bytes(sent_piece->codec, sent_piece->numel);
    if (store_->on_device(piece.tensor)) continue;
    if (!lock) {
      await_meeting(begun_);
      lock.lock();
    }
    float* local = dense(piece);
    if (local == nullptr) {
      adopt_by_store(action, piece, sent_piece);
      continue;
    }
    for (std::uint64_t at = 0; at < piece.numel; at += kRunElements) {
      AdoptRun& run = runs_.emplace_back(action, piece, sent_piece, at, std::min(kRunElements, piece.numel - at));
      run.anchor = anchor(piece) + at;
      run.local = local + at;
    }
  }
  parallel_(runs_.size(), [this, &action](std::size_t i) { adopt_run(action, runs_[i]); });
  for (const auto& [i, adoption] : buffers) adopt_buffer(action, image[i], i < sent.size() ? &sent[i] : nullptr, adoption);
  return bytes;
}

void Mover::adopt_by_store(const AdoptFragment& action, const Piece& image, const Piece* sent) {
  const float* next = nullptr;
  if (action.image && !action.change) {
    next = values(action.image, image, &next_scratch_);
  } else {  // not in place: adopting writes the anchor that it would read
    AdoptRun whole(action, image, nullptr, 0, image.numel);
    whole.anchor = anchor(image);
    write_next(action, whole, scratch(&next_scratch_, image.numel));
    next = next_scratch_->f32();
  }
  const float* given = sent != nullptr ? values(action.sent, *sent, &sent_scratch_) : nullptr;
  store_->adopt(image.slice(), {action.formula, next, action.blend_alpha, given}, anchor(image));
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
