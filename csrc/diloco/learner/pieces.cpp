#include "diloco/learner/pieces.h"

#include <algorithm>
#include <array>

#include "diloco/codec/codec.h"

namespace diloco {
namespace {

using Block = std::array<float, kernels::kBlock>;

// Elements [at, at + n) of a run as f32: in place if they are, else decoded into `scratch`.
const float* decoded(const std::byte* bytes, Codec codec, std::uint64_t at, std::uint64_t n, Block& scratch) {
  if (bytes == nullptr) return nullptr;
  const std::byte* first = bytes + codec_bytes(codec, at);
  if (codec == Codec::kF32) return reinterpret_cast<const float*>(first);
  decode(codec, first, n, scratch.data());
  return scratch.data();
}

// Calls body(at, n, next, sent) for the blocks of a run, with their new and their sent values as f32. `sent` may be null.
template <class Body>
void each_block(const AdoptFragment& action, const AdoptRun& run, bool with_sent, const Body& body) {
  alignas(64) Block next_block, sent_block;
  const std::uint64_t step = by_element(run.next_codec) && by_element(run.sent_codec) ? kHotElements : kernels::kBlock;
  for (std::uint64_t at = 0; at < run.count; at += step) {
    const std::uint64_t n = std::min(step, run.count - at);
    const float* next = run.anchor + at;
    if (run.next != nullptr && action.change) {
      decode_onto(run.anchor + at, run.next_codec, run.next + codec_bytes(run.next_codec, at), n, next_block.data());
      next = next_block.data();
    } else if (run.next != nullptr) {
      next = decoded(run.next, run.next_codec, at, n, next_block);
    }
    body(at, n, next, with_sent ? decoded(run.sent, run.sent_codec, at, n, sent_block) : nullptr);
  }
}

}  // namespace

Loss loss_of(const StageInto& into, const Piece& piece, std::uint64_t first) {
  Loss own = into.loss;
  own.at = piece.element_offset + first;
  if (own.residual != nullptr) own.residual += own.at;
  if (own.left != nullptr) own.left += own.at;
  return own;
}

AdoptRun::AdoptRun(const AdoptFragment& action, const Piece& piece, const Piece* sent_piece, std::uint64_t first, std::uint64_t length)
    : next_codec(piece.codec), count(length) {
  if (action.image) next = action.image->data() + piece.byte_offset + codec_bytes(piece.codec, first);
  if (sent_piece == nullptr) return;
  sent_codec = sent_piece->codec;
  sent = action.sent->data() + sent_piece->byte_offset + codec_bytes(sent_codec, first);
}

void adopt_run(const AdoptFragment& action, const AdoptRun& run) {
  const bool rebase = action.formula == AdoptFormula::kRebase;
  each_block(action, run, rebase, [&](std::uint64_t at, std::uint64_t n, const float* next, const float* sent) {
    adopt_values({action.formula, next, action.blend_alpha, sent}, run.anchor + at, run.local + at, n);
  });
}

float keep_of(const AdoptFragment& action) {
  if (action.formula == AdoptFormula::kBlend) return action.blend_alpha;
  return action.formula == AdoptFormula::kRebase ? 1.0f : 0.0f;
}

void write_correction(const AdoptFragment& action, const AdoptRun& run) {
  const bool rebase = action.formula == AdoptFormula::kRebase;
  each_block(action, run, rebase, [&](std::uint64_t at, std::uint64_t n, const float* next, const float* sent) {
    float* const out = run.local + at;
    if (!rebase) return kernels::scale(next, 1.0f - keep_of(action), out, n);
    std::copy_n(next, n, out);
    kernels::add_scaled(run.anchor + at, -1.0f, out, n);
    if (sent != nullptr) kernels::add_scaled(sent, 1.0f, out, n);
  });
}

void advance_anchor(const AdoptFragment& action, const AdoptRun& run) {
  if (run.next == nullptr) return;
  each_block(action, run, false,
             [&](std::uint64_t at, std::uint64_t n, const float* next, const float*) { std::copy_n(next, n, run.anchor + at); });
}

}  // namespace diloco
