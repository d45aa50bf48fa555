// Checksum of one line of the event log: CRC-32 of what stands before it, as its last member, "crc". Python's standard library
// has that one (zlib.crc32), so diloco/audit.py can check a log without this package.
#pragma once

#include <string>

namespace diloco {

// `line`: a JSON object that is not empty.
std::string with_line_sum(const std::string& line);

}  // namespace diloco
