#include "diloco/syncer/memory_limit.h"

#include <algorithm>
#include <fstream>
#include <limits>

#include "diloco/base/cores.h"
#include "diloco/syncer/report.h"

namespace diloco {
namespace {

constexpr std::uint64_t kNoMemoryLimit = std::numeric_limits<std::uint64_t>::max();

MemoryGroup read_memory_group(const ControlGroup& from) {
  const bool version_1 = from.version_1;
  MemoryGroup group{from.folder, from.number(version_1 ? "memory.limit_in_bytes" : "memory.max", kNoMemoryLimit),
                    from.number(version_1 ? "memory.usage_in_bytes" : "memory.current", 0)};
  std::ifstream stat(from.folder + "/memory.stat");
  std::string key;
  for (std::uint64_t value = 0; stat >> key >> value;) {
    // This one also knows the ancestors that are not mounted.
    if (key == "hierarchical_memory_limit") group.limit_bytes = std::min(group.limit_bytes, value);
    if (key == (version_1 ? "total_inactive_file" : "inactive_file")) group.used_bytes -= std::min(group.used_bytes, value);
  }
  return group;
}

}  // namespace

std::vector<MemoryGroup> memory_groups(const std::string& root) {
  std::vector<MemoryGroup> found;
  for (const ControlGroup& one : control_groups("memory", root)) {
    if (const MemoryGroup group = read_memory_group(one); group.limit_bytes != kNoMemoryLimit) found.push_back(group);
  }
  return found;
}

std::uint64_t memory_limit_bytes(const std::string& root) {
  std::uint64_t least = machine_memory_bytes();
  for (const MemoryGroup& group : memory_groups(root)) least = std::min(least, group.limit_bytes);
  return least;
}

}  // namespace diloco
