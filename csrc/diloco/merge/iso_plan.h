// Which tensors of a fragment get the isotropic merge (merge/iso.h), and how.
#pragma once

#include <cstddef>
#include <vector>

#include "diloco/fragment/merge_kinds.h"

namespace diloco {

// The tensors of a fragment that get the isotropic merge.
struct IsoPlan {
  struct Tensor {
    std::size_t segment = 0;  // index in the fragment's payload
    MatrixStack stack;
  };
  std::vector<Tensor> tensors;  // in the order of their segments
  float gain = 1.0F;            // settings.iso_gain
  IsoVersion version = IsoVersion::kCurrent;

  bool has(std::size_t segment) const;
};

}  // namespace diloco
