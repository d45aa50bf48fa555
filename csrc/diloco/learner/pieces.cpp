#include "diloco/learner/pieces.h"

#include <algorithm>
#include <array>

#include "diloco/codec/codec.h"
#include "diloco/codec/quantiser.h"
#include "diloco/kernels/quantised.h"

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

// out <- base + elements [at, at + n) of a run's change, or those alone if `base` is null. `out` may be `base`.
void decode_change(const AdoptRun& run, std::uint64_t at, std::uint64_t n, const float* base, float* out) {
  const Codec codec = run.next_codec;
  for (std::uint64_t done = 0; done < n;) {
    const std::uint64_t first = run.lead + at + done, skipped = by_element(codec) ? 0 : first % kernels::kBlock;
    const std::uint64_t held = std::min(kernels::kBlock, by_element(codec) ? n - done : run.encoded - (first - skipped));
    const std::uint64_t count = std::min(held - skipped, n - done);
    const std::byte* bytes = run.next + codec_bytes(codec, first - skipped);
    if (count == held) {
      base != nullptr ? decode_onto(base + done, codec, bytes, count, out + done) : decode(codec, bytes, count, out + done);
    } else {
      alignas(64) Block block;
      decode(codec, bytes, held, block.data());
      if (base != nullptr) kernels::add(base + done, &block[skipped], count, out + done);
      if (base == nullptr) std::copy_n(&block[skipped], count, out + done);
    }
    if (run.rounds) kernels::round_to_bf16(out + done, count);
    done += count;
  }
}

// Calls body(at, n, next, sent) for the blocks of a run, with their new and their sent values as f32. `sent` may be null. With
// `bare_change`, `next` is a change without the anchor.
template <class Body>
void each_block(const AdoptFragment& action, const AdoptRun& run, bool bare_change, const Body& body) {
  alignas(64) Block next_block, sent_block;
  const std::uint64_t step = by_element(run.next_codec) && by_element(run.sent_codec) ? kHotElements : kernels::kBlock;
  for (std::uint64_t at = 0; at < run.count; at += step) {
    const std::uint64_t n = std::min(step, run.count - at);
    const float* next = run.anchor + at;
    if (run.next != nullptr && action.change) {
      decode_change(run, at, n, bare_change ? nullptr : run.anchor + at, next_block.data());
      next = next_block.data();
    } else if (run.next != nullptr) {
      next = decoded(run.next, run.next_codec, at, n, next_block);
    }
    body(at, n, next, action.formula == AdoptFormula::kRebase ? decoded(run.sent, run.sent_codec, at, n, sent_block) : nullptr);
  }
}

// Whether the local values move by the change as it was decoded, with no rounding in between.
bool rebases_by_change(const AdoptFragment& action, const AdoptRun& run) {
  return action.formula == AdoptFormula::kRebase && action.change && !run.rounds && run.precision == kernels::Precision::kF32;
}

}  // namespace

Covering::Covering(const Piece& piece, std::uint64_t first, std::uint64_t count)
    : numel(std::min((piece.lead + count + kernels::kBlock - 1) / kernels::kBlock * kernels::kBlock,
                     piece.lead + piece.numel + piece.trail - first)),
      byte_offset(piece.byte_offset + codec_bytes(piece.codec, first)),
      bytes(codec_bytes(piece.codec, numel)) {}

bool point_into_change(const Layout& layout, const PayloadLayout& change, const Part& part, std::span<Piece> pieces) {
  const auto together = [&](const Segment& segment) {
    const BoxRuns box = runs_of(layout, segment, part);
    return by_element(segment.codec) || box.size() == 0 || box.end() - box.first() == box.size();
  };
  if (!std::ranges::all_of(change.segments, together)) return false;
  const PartMap cut(layout, change, part);
  for (std::size_t i = 0; i < pieces.size(); ++i) {
    const Segment& segment = change.segments.at(i);
    pieces[i].codec = segment.codec;
    pieces[i].byte_offset = cut.begin_of(i);
    if (by_element(segment.codec) || pieces[i].numel == 0) continue;
    const BoxRuns box = runs_of(layout, segment, part);
    const auto [first, end] = covering_blocks(box, segment);
    pieces[i].lead = box.first() - first;
    pieces[i].trail = end - box.end();
  }
  return true;
}

Loss loss_of(const StageInto& into, const Piece& piece, std::uint64_t first) {
  Loss own = into.loss;
  own.at = piece.element_offset + first;
  if (own.residual != nullptr) own.residual += own.at;
  if (own.left != nullptr) own.left += own.at;
  return own;
}

AdoptRun::AdoptRun(const AdoptFragment& action, const Piece& piece, const Piece* sent_piece, std::uint64_t first, std::uint64_t length)
    : next_codec(piece.codec),
      count(length),
      lead(piece.lead),
      encoded(Covering(piece, first, length).numel),
      rounds(action.rounds() && piece.halved),
      precision(piece.precision) {
  if (action.image) next = action.image->data() + piece.byte_offset + codec_bytes(piece.codec, first);
  if (sent_piece == nullptr) return;
  sent_codec = sent_piece->codec;
  sent = action.sent->data() + sent_piece->byte_offset + codec_bytes(sent_codec, first);
}

void write_next(const AdoptFragment& action, const AdoptRun& run, float* out) {
  if (run.next != nullptr && action.change) return decode_change(run, 0, run.count, run.anchor, out);
  if (run.next != nullptr) return decode(run.next_codec, run.next, run.count, out);
  if (out != run.anchor) std::copy_n(run.anchor, run.count, out);
}

void adopt_run(const AdoptFragment& action, const AdoptRun& run) {
  const bool two_deltas = rebases_by_change(action, run) && run.sent != nullptr;
  if (const auto kind = quantiser_of(run.next_codec); kind && two_deltas && run.sent_codec == run.next_codec && run.encoded == run.count) {
    return kernels::rebase_quantised(*kind, run.next, run.sent, run.anchor, run.local, run.count);
  }
  each_block(action, run, false, [&](std::uint64_t at, std::uint64_t n, const float* next, const float* sent) {
    adopt_values({action.formula, next, action.blend_alpha, sent}, run.anchor + at, run.local + at, n, run.precision);
  });
}

float keep_of(const AdoptFragment& action) {
  if (action.formula == AdoptFormula::kBlend) return action.blend_alpha;
  return action.formula == AdoptFormula::kRebase ? 1.0f : 0.0f;
}

bool has_correction(const AdoptFragment& action, const Piece& piece) {
  return piece.precision == kernels::Precision::kF32 || action.formula != AdoptFormula::kBlend;
}

void write_correction(const AdoptFragment& action, const AdoptRun& run) {
  const bool rebase = action.formula == AdoptFormula::kRebase, by_change = rebases_by_change(action, run);
  each_block(action, run, by_change, [&](std::uint64_t at, std::uint64_t n, const float* next, const float* sent) {
    float* const out = run.local + at;
    if (!rebase) return kernels::scale(next, 1.0f - keep_of(action), out, n);
    if (by_change) {
      std::copy_n(next, n, out);
    } else {
      kernels::round_to(run.precision, run.anchor + at, n, out);
      kernels::displacement(run.precision, next, out, n, reinterpret_cast<std::byte*>(out));
    }
    if (sent != nullptr) kernels::add_scaled(sent, 1.0f, out, n);
  });
}

void advance_anchor(const AdoptFragment& action, const AdoptRun& run) { write_next(action, run, run.anchor); }

}  // namespace diloco
