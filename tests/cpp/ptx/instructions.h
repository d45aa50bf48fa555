// What each instruction does, after NVIDIA's "Parallel Thread Execution ISA".
#pragma once

#include <cstddef>
#include <string>

#include "ptx/machine.h"

namespace diloco::test::ptx {

struct Meaning {
  Execute execute = nullptr;
  std::size_t operands = 0;
};

// `opcode` has all its modifiers, as in "add.rn.f32". The two forms of "mov.b64" with a pair of registers are called "mov.b64.pack" and
// "mov.b64.unpack". Throws PtxError for an opcode that it does not know.
//
// Arithmetic that is approximate, flushes denormals or has no rounding mode is unknown on purpose, because it need not give the CPU's bits.
// Without a rounding mode, ptxas may fuse a product with a sum.
Meaning meaning_of(const std::string& opcode);

}  // namespace diloco::test::ptx
