// Body of an adoption straight from the payloads, as they travel. It decodes the version and the contribution that was merged, and applies
// the formula. The bits are those of adopt_run() and write_correction() in learner/pieces.h.
#pragma once

#include "diloco/kernels/cuda/adopt.h"
#include "diloco/kernels/cuda/quantise.h"

namespace diloco::kernels::cuda {

// A row's elements in a payload. Quantised ones are those from `lead` on, of `numel` that are encoded there.
struct EncodedIn {
  In bytes;
  bool quantised = false;
  Quantiser kind = Quantiser::kInt8;
  std::uint32_t lead = 0;
  std::uint64_t numel = 0;

  DILOCO_INLINE void decode(std::uint64_t at, std::uint32_t count, float* value) const {
    if (!quantised) return load(bytes, at, count, value);
    load_quantised(kind, bytes.data, numel, lead + at, count, value);
  }
};

struct AdoptEncodedRow {
  std::uint64_t numel = 0;
  const float* anchor = nullptr;  // null unless the rule needs_anchor()
  float* values = nullptr;
  EncodedIn next;
  EncodedIn sent;       // without bytes if nothing of this learner's was merged
  bool rounds = false;  // the sum of anchor and change to bf16, which needs the anchor under every rule
  Precision precision = Precision::kF32;
};

struct AdoptRule {
  Adopt formula = Adopt::kOverwrite;
  float alpha = 0.0f;       // blend: the weight of the local values
  bool change = false;      // `next` is to be added to the anchor
  bool correction = false;  // `values` get the correction. Otherwise they are the local values, and get the adopted ones.

  bool needs_anchor(Precision precision) const {
    return formula == Adopt::kRebase ? !(change && correction && precision == Precision::kF32) : change;
  }
};

struct AdoptEncoded {
  Table<AdoptEncodedRow> table;
  AdoptRule rule;

  struct Shared {};

  DILOCO_INLINE std::uint64_t blocks() const { return table.blocks; }

  template <class Block>
  DILOCO_INLINE void operator()(Block& block, Shared&) const {
    each_piece(block, table, [&](const auto& place, std::uint32_t offset, std::uint32_t count) {
      const AdoptEncodedRow& row = table.row[place.row];
      const std::uint64_t at = place.at + offset;
      float next[kPiece], anchor[kPiece] = {}, sent[kPiece] = {}, values[kPiece] = {};
      row.next.decode(at, count, next);
      if (row.anchor != nullptr) load(in_f32(row.anchor), at, count, anchor);
      if (row.sent.bytes.data != nullptr) row.sent.decode(at, count, sent);
      if (!rule.correction && rule.formula != Adopt::kOverwrite) load(in_f32(row.values), at, count, values);
      const bool change = rule.change && !row.rounds;
      for (std::uint32_t i = 0; i < kPiece; ++i) {
        if (row.rounds) next[i] = bf16_value(bf16_bits(anchor[i] + next[i]));
        const float whole = change ? anchor[i] + next[i] : next[i];
        const float step =
            change && row.precision == Precision::kF32 ? next[i] : held_as(row.precision, whole) - held_as(row.precision, anchor[i]);
        values[i] = rule.correction ? correction(whole, step, sent[i])
                                    : adopted(rule.formula, rule.alpha, row.precision, whole, sent[i], anchor[i], values[i]);
      }
      store(out_f32(row.values), at, count, values);
    });
  }

 private:
  DILOCO_INLINE float correction(float next, float step, float sent) const {
    if (rule.formula == Adopt::kRebase) return step + sent;
    return rule.formula == Adopt::kBlend ? (1.0f - rule.alpha) * next : next;
  }
};

}  // namespace diloco::kernels::cuda
