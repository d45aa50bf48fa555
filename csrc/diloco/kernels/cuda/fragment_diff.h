// Body of the difference: out = anchor - local for all tensors of a fragment, gathered into one payload. Bits of kernels/cpu.
#pragma once

#include "diloco/kernels/cuda/piece.h"
#include "diloco/kernels/cuda/table.h"
#include "diloco/kernels/precision.h"
#include "diloco/kernels/values.h"

namespace diloco::kernels::cuda {

struct DiffRow {
  std::uint64_t numel = 0;
  const float* anchor = nullptr;
  In local;
  Out out;
  std::uint64_t seed = 0, index = 0;  // of stochastic rounding to bf16, as `seed` and `at` of encode_bf16()
  Precision precision = Precision::kF32;  // of the parameter, which `local` may be an f32 copy of
};

struct FragmentDiff {
  Table<DiffRow> table;
  std::uint32_t* not_finite = nullptr;  // may be null; raised if Inf or NaN is written

  struct Shared {};

  DILOCO_INLINE std::uint64_t blocks() const { return table.blocks; }

  template <class Block>
  DILOCO_INLINE void operator()(Block& block, Shared&) const {
    each_piece(block, table, [&](const auto& place, std::uint32_t at, std::uint32_t count) {
      const DiffRow& row = table.row[place.row];
      float anchor[kPiece], local[kPiece];
      load(in_f32(row.anchor), place.at + at, count, anchor);
      load(row.local, place.at + at, count, local);
      for (std::uint32_t i = 0; i < kPiece; ++i) local[i] = held_as(row.precision, anchor[i]) - local[i];
      if (row.out.bf16 && row.seed != 0) {
        const std::uint64_t first = row.index + place.at + at;
        for (std::uint32_t i = 0; i < kPiece; ++i) local[i] = bf16_value(stochastic_bits(local[i], first + i, row.seed));
      }
      store(row.out, place.at + at, count, local);
      if (not_finite == nullptr) return;
      bool finite = true;
      for (std::uint32_t i = 0; i < kPiece; ++i) finite &= is_finite(row.out.bf16 ? bf16_value(bf16_bits(local[i])) : local[i]);
      if (!finite) raise_flag(not_finite);
    });
  }
};

}  // namespace diloco::kernels::cuda
