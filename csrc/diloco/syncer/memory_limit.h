// How much memory this process may use. A container or a Slurm job usually has less than its machine.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace diloco {

struct MemoryGroup {
  std::string folder;
  std::uint64_t limit_bytes = 0;
  std::uint64_t used_bytes = 0;  // without page cache that can be given back at once
};

// Those of this process's control groups and their ancestors that have a limit, in version 1 or 2. `root` is the folder that has proc/
// and sys/.
std::vector<MemoryGroup> memory_groups(const std::string& root = "/");

// The least of their limits and the machine's memory.
std::uint64_t memory_limit_bytes(const std::string& root = "/");

}  // namespace diloco
