// Which tensors of a fragment get the isotropic merge (merge/iso.h), and how.
#pragma once

#include <cstddef>
#include <vector>

#include "diloco/fragment/merge_kinds.h"

namespace diloco {

// The merge of a mean D is gain * isotropic(D), blended with gain * D where its largest directions would get less than the floor.
struct IsoFactors {
  float gain = 1.0F;
  float floor = 0.0F;        // at most the gain
  bool limits_rows = false;  // to the gain times their norm in D
};

// The tensors of a fragment that get the isotropic merge.
struct IsoPlan {
  struct Tensor {
    std::size_t segment = 0;  // index in the fragment's payload
    MatrixStack stack;
    bool table = false;  // is_floored_table()
  };
  std::vector<Tensor> tensors;  // in the order of their segments
  float gain = 1.0F;            // settings.iso_gain, or its fitted value
  float table_gain = 1.0F;      // never fitted, because Muon does not train tables
  float floor = 0.0F;           // settings.iso_floor, or its extrapolated value
  float table_floor = 0.0F;     // never extrapolated, so that all row ranges of a table have the same
  IsoVersion version = IsoVersion::kCurrent;

  bool has(std::size_t segment) const;
  IsoFactors factors(const Tensor& tensor) const;
};

}  // namespace diloco
