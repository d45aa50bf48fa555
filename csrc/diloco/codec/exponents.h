// A lossless packing of f32 or bf16 weights. Their highest byte has the sign and most of the exponent, and takes only a few values
// within a tensor. So four bits do for it, which saves an eighth of f32 and a quarter of bf16.
#pragma once

#include "diloco/base/types.h"

namespace diloco {

// `width` is the bytes of an element, 2 or 4. Returns null unless the result is shorter than `plain`.
BufferPtr pack_exponents(std::span<const std::byte> plain, std::size_t width);
// Returns null unless `packed` has exactly `count` elements.
BufferPtr unpack_exponents(std::span<const std::byte> packed, std::size_t width, std::size_t count);

}  // namespace diloco
