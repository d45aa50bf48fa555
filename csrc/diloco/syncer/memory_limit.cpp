#include "diloco/syncer/memory_limit.h"

#include <algorithm>
#include <filesystem>
#include <fstream>
#include <sstream>

#include "diloco/syncer/report.h"

namespace diloco {

std::uint64_t memory_limit_bytes(const std::string& root) {
  const std::filesystem::path top(root), mount = top / "sys/fs/cgroup";
  std::uint64_t least = machine_memory_bytes();
  const auto lower_to = [&least](std::istream&& text) {
    if (std::uint64_t limit = 0; text >> limit) least = std::min(least, limit);  // "max" and a missing file set no limit
  };
  std::ifstream groups(top / "proc/self/cgroup");
  std::string number, controllers, path;
  while (std::getline(groups, number, ':') && std::getline(groups, controllers, ':') && std::getline(groups, path)) {
    // A container may see the host's path while only its own group is mounted. The walk ends at that one.
    for (auto group = std::filesystem::path(path).relative_path();; group = group.parent_path()) {
      if (controllers.empty()) {
        lower_to(std::ifstream(mount / group / "memory.max"));
      } else if (controllers.find("memory") != std::string::npos) {
        lower_to(std::ifstream(mount / "memory" / group / "memory.limit_in_bytes"));
        std::ifstream stat(mount / "memory" / group / "memory.stat");  // it also knows the ancestors that are not mounted
        for (std::string key, value; stat >> key >> value;) {
          if (key == "hierarchical_memory_limit") lower_to(std::istringstream(value));
        }
      }
      if (group.empty()) break;
    }
  }
  return least;
}

}  // namespace diloco
