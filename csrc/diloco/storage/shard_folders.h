// The state directory of a run whose syncer has, or once had, several shards. Shard I of N keeps its fragments in the folder
// `shard-I-of-N` of that directory, and a syncer of one shard keeps them in the directory itself. Whoever starts takes each of its
// fragments from the folder with the newest version, so the number of shards may change between two starts.
#pragma once

#include <map>
#include <memory>
#include <string>
#include <vector>

#include "diloco/storage/state_directory.h"

namespace diloco {

std::string shard_folder(const std::string& directory, Shard shard);

// Whether the launcher has noted in a shard's folder that another site has hosted it. Its weights here are then outdated.
bool is_hosted_elsewhere(const std::string& folder);

struct GatheredRun {
  std::shared_ptr<const SavedRun> run;  // with the plan for the new number of shards; null if there are no weights
  std::vector<std::string> taken_from;  // other folders than the shard's own
  std::vector<std::string> damage;
  std::map<std::string, std::string> ordered;  // the values from `diloco ctl set` that apply in those folders
};

// `own` is what the shard's own folder holds, or null. Without `settings` nothing is checked against them. Throws StorageError if a
// folder that is needed is missing or damaged, and ConfigError if the folders are of different runs.
GatheredRun gather_run(const std::string& directory, Shard shard, std::shared_ptr<const SavedRun> own, const Settings* settings,
                       const Wanted& wanted = {});

// The settings that the run in a state directory or a snapshot last had; empty if there is no run.
std::map<std::string, std::string> stored_settings(const std::string& directory, Shard shard);

struct DirectoryState {
  std::map<FragmentId, std::uint64_t> steps;  // outer steps of each fragment's newest version
  std::uint64_t tokens = 0;                   // that the run had trained on; a snapshot leaves out what was written off
  std::map<std::string, std::string> ordered;
};
// Reads only manifests and headers, also while a syncer writes. It is empty if nothing is stored. Throws StorageError if something is
// there and cannot be read.
DirectoryState stored_state(const std::string& directory);

// All fragments or the wanted ones, for a reader that is no syncer.
GatheredRun read_whole_run(const std::string& directory, const Wanted& wanted = {});

}  // namespace diloco
