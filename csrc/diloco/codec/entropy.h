// The entropy coding of a chunk, by zstd. It is lossless, and pays for int4 that was rounded coarsely, whose codes are mostly 0 and ±1.
#pragma once

#include <cstddef>
#include <span>
#include <string>
#include <string_view>

#include "diloco/base/types.h"

namespace diloco {

// Returns null unless the result is shorter than `plain`.
BufferPtr pack_chunk(std::span<const std::byte> plain);
// Packs a text such as a status, whose words repeat. unpack_chunk() restores it.
std::string pack_text(std::string_view text);
// Returns false unless `packed` holds exactly as many bytes as `plain` has room for.
bool unpack_chunk(std::span<const std::byte> packed, std::span<std::byte> plain);

}  // namespace diloco
