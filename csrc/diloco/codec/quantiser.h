// Which codecs are quantisers of kernels.h.
#pragma once

#include <optional>

#include "diloco/fragment/plan.h"
#include "diloco/kernels/kernels.h"

namespace diloco {

constexpr std::optional<kernels::Quantiser> quantiser_of(Codec codec) {
  switch (codec) {
    case Codec::kInt8:
      return kernels::Quantiser::kInt8;
    case Codec::kInt4:
      return kernels::Quantiser::kInt4;
    default:
      return std::nullopt;
  }
}

}  // namespace diloco
