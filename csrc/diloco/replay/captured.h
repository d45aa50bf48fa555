// Reads back what syncer/capture.h has kept.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/base/types.h"

namespace diloco {

struct Captured {
  BufferPtr bytes;      // null: not there, or not as it was written
  std::string trouble;  // then: why
};
Captured read_captured(const std::string& folder, std::uint64_t checksum);

}  // namespace diloco
