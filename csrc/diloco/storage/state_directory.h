// A directory with the state of one run: `lock`, `manifest.json`, the manifest before it, and a file for each version of a
// fragment that one of the two names. A file is written and synced before a manifest names it, and removed after no manifest
// does, so whenever the process or the machine ends there is a whole state. docs/reference/files.md has it for people.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/base/shard.h"
#include "diloco/core/saved_run.h"
#include "diloco/storage/directory_lock.h"
#include "diloco/storage/disk.h"
#include "diloco/storage/manifest.h"

namespace diloco {

// What a directory holds. Reading takes no lock: also while a syncer writes there.
struct ReadState {
  Manifest manifest;
  std::shared_ptr<const SavedRun> run;  // null: no weights yet
  std::vector<std::string> damage;      // what did not verify, and what was taken instead
  bool before = false;                  // it is the manifest before the newest
};
// The newest manifest, and of each fragment the newest version, that verify. nullopt: nothing was ever stored here. Throws
// StorageError if files are missing or damaged beyond that, ConfigError if they are of a newer format.
// With `wanted`, only those fragments are read.
using Wanted = std::function<bool(const RunModel& model, FragmentId fragment)>;
std::optional<ReadState> read_state(const std::string& directory, const Wanted& wanted = {});

// Gives weights the state of an outer optimizer that has made no step. A file may leave that state out, and read_state() then adds it.
std::shared_ptr<const FragmentState> with_fresh_outer(FragmentState weights, std::map<std::string, std::string> settings);
// Fills an empty directory that nobody else uses with one version of each fragment of the manifest's model. Throws StorageError.
void write_state(const std::string& directory, Manifest manifest, const std::function<SavedFragment(FragmentId)>& fragment_of);

// Throws ConfigError or StorageError unless a syncer with these settings can go on from what was read. `what` names it for people.
void check_usable(const char* what, const std::string& path, const ReadState& state, const Settings& settings);
// The stored orders of `diloco ctl set` that hold for a syncer that is started with these settings.
std::map<std::string, std::string> orders_that_hold(const Manifest& manifest, const Settings& settings);

// The syncer's part of what `diloco snapshot` wrote: such a directory with `snapshot.json` in it, which nobody writes to again.
struct Snapshot {
  std::string id;
  SavedRun run;
};
// Throws StorageError if it is none or anything is damaged, ConfigError if it is of another run than these settings make.
Snapshot read_snapshot(const std::string& directory, const Settings& settings, Shard shard = {});

// Leaves only the newest version of each fragment. Throws StorageError, also if a syncer is using the directory.
void drop_older_versions(const std::string& directory);

// One thread at a time.
class StateDirectory {
 public:
  // Makes the directory if there is none, takes its lock, reads what is there and writes a first manifest: what cannot be
  // written is found at once. Throws StorageError, or ConfigError if it holds another run than these settings make.
  StateDirectory(std::string path, const Settings& settings, Disk& disk);

  const std::string& path() const { return path_; }
  bool locked() const { return lock_ && lock_->locked(); }
  // From an earlier life of the syncer; the caller's to keep.
  std::shared_ptr<const SavedRun> take_run() { return std::move(run_); }
  const std::vector<std::string>& damage() const { return damage_; }

  // On the disk when it returns. Throws StorageError; then what was stored before still is, and the next call may succeed.
  void save(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved);
  // Writes a version that counts only with the next save(). It takes the room of the oldest one, unless that is the only one.
  void stage(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved);
  // Settings that orders have changed. save_ordered() is as save(); if it fails, they go with the next version.
  const std::map<std::string, std::string>& ordered() const { return ordered_; }
  void save_ordered(std::map<std::string, std::string> ordered);
  // The records of the data go with the next version that is saved. save_data() stores them without one.
  void set_data(std::string records) { data_ = std::move(records); }
  void save_data();
  // Keeps them until newer weights are stored. Older ones are thinned, so that their ages grow geometrically.
  void save_later(LaterRecords records);
  // Stored orders that have ended, because this life was started with another value than the last.
  const std::map<std::string, std::string>& overruled() const { return overruled_; }
  // Others may have the directory from now on; nothing is saved any more.
  void release() { lock_.reset(); }
  // Most that the directory takes for such a model, and what the disk has left. 0: not known.
  std::uint64_t budget_bytes(const RunModel& model, std::uint32_t shard = 0) const;
  std::uint64_t free_bytes() const;

 private:
  void set_aside(bool manifest);
  Manifest write_version(const std::shared_ptr<const RunModel>& model, FragmentId fragment, const SavedFragment& saved);
  void commit(Manifest next);
  void remove_unnamed();

  const std::string path_;
  const Settings settings_;
  Disk& disk_;
  std::unique_ptr<DirectoryLock> lock_;
  std::shared_ptr<const SavedRun> run_;
  std::vector<std::string> damage_;
  std::map<std::string, std::string> ordered_, overruled_;
  std::string data_;
  std::map<int, LaterRecords> later_;  // Slot k is renewed at every 2^(k+1)-th call.
  std::uint64_t later_calls_ = 0;
  std::uint64_t number_ = 0;           // of the last write that was tried
  Manifest current_, before_;          // as manifest.json and the one before it have them
  std::optional<Manifest> staged_;     // current_ with the staged versions
  std::shared_ptr<const RunModel> model_;  // of staged_, or else of current_
};

}  // namespace diloco
