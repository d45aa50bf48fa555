// How much memory this process may use. A container or a Slurm job usually has less than its machine.
#pragma once

#include <cstdint>
#include <string>

namespace diloco {

// The least of the machine's memory and the limits of this process's control groups and their ancestors, in version 1 or 2.
// `root` is the folder that has proc/ and sys/.
std::uint64_t memory_limit_bytes(const std::string& root = "/");

}  // namespace diloco
