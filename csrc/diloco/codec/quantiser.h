// Which codecs are quantisers of kernels.h, and which a device can encode and decode.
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
    case Codec::kInt2:
      return kernels::Quantiser::kInt2;
    case Codec::kSign1:
      return kernels::Quantiser::kSign1;
    case Codec::kE3m0:
      return kernels::Quantiser::kE3m0;
    default:
      return std::nullopt;
  }
}

// The host encodes and decodes all other codecs, also for parameters on a device.
constexpr bool has_device_kernel(Codec codec) { return by_element(codec) || quantiser_of(codec).has_value(); }

}  // namespace diloco
