#include "diloco/base/cores.h"

#include <sched.h>

#include <algorithm>
#include <filesystem>
#include <fstream>

namespace diloco {

std::uint64_t ControlGroup::number(const std::string& file, std::uint64_t otherwise) const {
  std::int64_t found = 0;
  return std::ifstream(folder + "/" + file) >> found && found >= 0 ? static_cast<std::uint64_t>(found) : otherwise;
}

std::vector<ControlGroup> control_groups(const std::string& controller, const std::string& root) {
  const std::filesystem::path top(root);
  std::vector<ControlGroup> found;
  std::ifstream groups(top / "proc/self/cgroup");
  std::string number;
  std::string controllers;
  std::string path;
  while (std::getline(groups, number, ':') && std::getline(groups, controllers, ':') && std::getline(groups, path)) {
    const bool version_1 = !controllers.empty();
    if (version_1 && ("," + controllers + ",").find("," + controller + ",") == std::string::npos) continue;
    const std::filesystem::path mount = version_1 ? top / "sys/fs/cgroup" / controller : top / "sys/fs/cgroup";
    // A container may see the host's path while only its own group is mounted. The walk ends at that one.
    for (auto below = std::filesystem::path(path).relative_path(); !below.empty(); below = below.parent_path()) {
      found.push_back({(mount / below).string(), version_1});
    }
    found.push_back({mount.string(), version_1});
  }
  return found;
}

unsigned usable_cores(const std::string& root) {
  cpu_set_t allowed;
  std::uint64_t cores = ::sched_getaffinity(0, sizeof(allowed), &allowed) == 0 ? CPU_COUNT(&allowed) : 1;
  for (const ControlGroup& group : control_groups("cpu", root)) {
    std::uint64_t quota = group.number("cpu.cfs_quota_us", 0);
    std::uint64_t period = group.number("cpu.cfs_period_us", 0);
    if (!group.version_1) std::ifstream(group.folder + "/cpu.max") >> quota >> period;
    if (quota > 0 && period > 0) cores = std::clamp<std::uint64_t>(quota / period, 1, cores);
  }
  return static_cast<unsigned>(cores);
}

}  // namespace diloco
