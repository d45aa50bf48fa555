// How many cores this process may use, and the control groups by which a container limits that.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace diloco {

struct ControlGroup {
  std::string folder;
  bool version_1 = false;

  // The number with which one of its files begins. A limit may also be "max" or -1, which count as none.
  [[nodiscard]] std::uint64_t number(const std::string& file, std::uint64_t otherwise) const;
};

// This process's groups for a controller such as "cpu", and their ancestors. `root` is the folder that has proc/ and sys/.
std::vector<ControlGroup> control_groups(const std::string& controller, const std::string& root);

// The whole cores that both its affinity and the quotas of its groups allow, and at least one.
unsigned usable_cores(const std::string& root = "/");

}  // namespace diloco
