#include "diloco/watch/snapshot_finder.h"

#include <algorithm>
#include <nlohmann/json.hpp>

#include "diloco/base/text_file.h"
#include "diloco/storage/shard_folders.h"

namespace diloco::watch {
namespace {

namespace fs = std::filesystem;

std::vector<std::string> names_in(const fs::path& folder) {
  std::vector<std::string> names;
  std::error_code error;
  for (fs::directory_iterator at(folder, error); !error && at != fs::directory_iterator(); at.increment(error)) {
    names.push_back(at->path().filename());
  }
  return names;
}

std::vector<fs::path> snapshot_paths(const fs::path& directory) {
  std::vector<fs::path> parents{"snapshots"}, paths;
  for (const std::string& name : names_in(directory)) {
    if (name.starts_with("abandoned-")) parents.push_back(fs::path(name) / "snapshots");
  }
  for (const fs::path& parent : parents) {
    for (const std::string& name : names_in(directory / parent)) {
      if (!name.starts_with("unfinished-snapshot") && name.find(".partial-") == std::string::npos) paths.push_back(parent / name);
    }
  }
  std::ranges::sort(paths);
  return paths;
}

SnapshotFolder snapshot_at(const fs::path& directory, const fs::path& path) {
  const auto index = nlohmann::json::parse(read_document(directory / path / "snapshot.json", "snapshot", 16));
  return {index.at("id"), path, stored_state(directory / path).tokens, path.parent_path() != "snapshots"};
}

}  // namespace

std::vector<SnapshotFolder> SnapshotFinder::look(const fs::path& directory) {
  const auto earlier = std::exchange(known_, {});
  std::vector<SnapshotFolder> found;
  for (const fs::path& path : snapshot_paths(directory)) {
    try {
      const std::pair key(path, fs::last_write_time(directory / path / "snapshot.json"));
      found.push_back(earlier.contains(key) ? earlier.at(key) : snapshot_at(directory, path));
      known_[key] = found.back();
    } catch (const std::exception&) {
      continue;  // It is no snapshot, or it is being removed.
    }
  }
  std::ranges::stable_sort(found, {}, &SnapshotFolder::tokens);
  return found;
}

}  // namespace diloco::watch
