// Decodes the text of a PTX module.
#pragma once

#include <map>
#include <string>
#include <string_view>

#include "ptx/machine.h"

namespace diloco::test::ptx {

// Returns the kernels by their mangled names. Throws PtxError, with the line, at any directive, instruction or operand that it does not
// know, whether or not a thread would come there.
std::map<std::string, Kernel> parse_module(std::string_view text);

}  // namespace diloco::test::ptx
