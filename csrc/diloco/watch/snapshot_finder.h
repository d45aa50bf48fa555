// Lists the snapshots in a run's directory, which are in snapshots/ and abandoned-N/snapshots/. It reads each of them once.
#pragma once

#include <filesystem>
#include <map>
#include <utility>
#include <vector>

#include "diloco/watch/curves.h"

namespace diloco::watch {

class SnapshotFinder {
 public:
  // They are in the order of their tokens. One that is unfinished or cannot be read is left out.
  std::vector<SnapshotFolder> look(const std::filesystem::path& directory);

 private:
  std::map<std::pair<std::filesystem::path, std::filesystem::file_time_type>, SnapshotFolder> known_;
};

}  // namespace diloco::watch
