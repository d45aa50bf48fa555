// The codecs that release 0.5.0 and those before it had beside today's. No run can choose them. They are here, in plain scalar code,
// because a replay must have the bits of the run that was captured.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string_view>

#include "diloco/fragment/plan.h"

namespace diloco {

std::optional<Codec> retired_codec(std::string_view name);
// Returns the layout that has `codec` wherever this one has int4.
PayloadLayout with_retired(Codec codec, PayloadLayout layout);

// Encodes `anchor - local`, as a syncer did for a delta.
void encode_retired(Codec codec, const float* anchor, const float* local, std::uint64_t numel, std::byte* out);
void decode_retired(Codec codec, const std::byte* in, std::uint64_t numel, float* out);

}  // namespace diloco
