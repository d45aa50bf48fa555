// Body of adoption for all tensors of a fragment: local <- formula(next, local, anchor, sent); anchor <- next. kernels.h has the
// formulas, and the bits are those of kernels/cpu.
#pragma once

#include "diloco/kernels/cuda/piece.h"
#include "diloco/kernels/cuda/table.h"
#include "diloco/kernels/precision.h"

namespace diloco::kernels::cuda {

struct AdoptRow {
  std::uint64_t numel = 0;
  float* anchor = nullptr;
  Out local;
  In next;  // may be the anchor
  In sent;  // rebase only; null: nothing of this learner's was merged
  Precision precision = Precision::kF32;  // of the parameter, which `local` may be an f32 copy of
};

enum class Adopt : std::uint8_t { kOverwrite, kBlend, kRebase };

DILOCO_INLINE float adopted(Adopt formula, float alpha, Precision precision, float next, float sent, float anchor, float local) {
  if (formula == Adopt::kRebase) return rebased(precision, next, sent, anchor, local);
  return formula == Adopt::kBlend ? blended(precision, next, alpha, local) : held_as(precision, next);
}

struct FragmentAdopt {
  Table<AdoptRow> table;
  Adopt formula = Adopt::kOverwrite;
  float alpha = 0.0f;            // blend: weight of local
  const bool* finite = nullptr;  // on the device; if false: overwrite

  struct Shared {};

  DILOCO_INLINE std::uint64_t blocks() const { return table.blocks; }

  template <class Block>
  DILOCO_INLINE void operator()(Block& block, Shared&) const {
    const Adopt usable = finite != nullptr && !*finite ? Adopt::kOverwrite : formula;
    each_piece(block, table, [&](const auto& place, std::uint32_t at, std::uint32_t count) {
      adopt(usable, table.row[place.row], place.at + at, count);
    });
  }

 private:
  DILOCO_INLINE void adopt(Adopt usable, const AdoptRow& row, std::uint64_t at, std::uint32_t count) const {
    float next[kPiece], local[kPiece] = {}, anchor[kPiece] = {}, sent[kPiece] = {};
    load(row.next, at, count, next);
    if (usable != Adopt::kOverwrite) load({row.local.data, row.local.bf16}, at, count, local);
    if (usable == Adopt::kRebase) load(in_f32(row.anchor), at, count, anchor);
    if (usable == Adopt::kRebase && row.sent.data != nullptr) load(row.sent, at, count, sent);
    for (std::uint32_t i = 0; i < kPiece; ++i) local[i] = adopted(usable, alpha, row.precision, next[i], sent[i], anchor[i], local[i]);
    store(row.local, at, count, local);
    store(out_f32(row.anchor), at, count, next);
  }
};

}  // namespace diloco::kernels::cuda
