#include "diloco/syncer/memory_limit.h"

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <limits>

#include "diloco/syncer/report.h"

namespace diloco {
namespace {

constexpr std::uint64_t kNoMemoryLimit = std::numeric_limits<std::uint64_t>::max();

std::uint64_t number_in_file(const std::filesystem::path& file, std::uint64_t otherwise) {
  std::uint64_t number = 0;
  return std::ifstream(file) >> number ? number : otherwise;  // a limit may be "max"
}

MemoryGroup read_memory_group(const std::filesystem::path& folder, bool version_1) {
  MemoryGroup group{folder.string(), number_in_file(folder / (version_1 ? "memory.limit_in_bytes" : "memory.max"), kNoMemoryLimit),
                    number_in_file(folder / (version_1 ? "memory.usage_in_bytes" : "memory.current"), 0)};
  std::ifstream stat(folder / "memory.stat");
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
  const std::filesystem::path top(root);
  std::vector<MemoryGroup> found;
  std::ifstream groups(top / "proc/self/cgroup");
  std::string number, controllers, path;
  while (std::getline(groups, number, ':') && std::getline(groups, controllers, ':') && std::getline(groups, path)) {
    const bool version_1 = !controllers.empty();
    if (version_1 && controllers.find("memory") == std::string::npos) continue;
    const std::filesystem::path mount = top / (version_1 ? "sys/fs/cgroup/memory" : "sys/fs/cgroup");
    // A container may see the host's path while only its own group is mounted. The walk ends at that one.
    for (auto below = std::filesystem::path(path).relative_path();; below = below.parent_path()) {
      const MemoryGroup group = read_memory_group(below.empty() ? mount : mount / below, version_1);
      if (group.limit_bytes != kNoMemoryLimit) found.push_back(group);
      if (below.empty()) break;
    }
  }
  return found;
}

std::uint64_t memory_limit_bytes(const std::string& root) {
  std::uint64_t least = machine_memory_bytes();
  for (const MemoryGroup& group : memory_groups(root)) least = std::min(least, group.limit_bytes);
  return least;
}

}  // namespace diloco
