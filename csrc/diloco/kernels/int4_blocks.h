// Shortcuts for the two passes that a syncer makes over every contribution in int4. Each takes one full block of kBlock elements, and gives
// the bits of dequantise() followed by the plain pass. Where it cannot, the caller must do that instead.
#pragma once

#include <cstddef>
#include <optional>

namespace diloco::kernels {

// Returns what block_squares() gives, unless the block's scales are extreme or more than a factor of about 512 apart.
std::optional<double> int4_block_squares(const std::byte* block);

// Does add_scaled() if `adds`, and otherwise scale(). Returns false, and does nothing, on a processor without AVX-512.
bool int4_block_scaled(const std::byte* block, float gain, bool adds, float* sum);

}  // namespace diloco::kernels
