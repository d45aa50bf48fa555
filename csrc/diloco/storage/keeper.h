// Stores what the core persists, on a thread of its own: nobody waits for a disk but who asked to (durability = merge). Of each
// fragment the newest version is waiting and one is being written, so a slow disk costs the memory of one fragment.
//
// Large versions are paced. They are held back while the disk rests, and then stored as a cut: the fragments and the records of one
// moment, which a single manifest names all at once. A cut stays in memory until it is written. The records are small, and are also
// stored between two cuts, for the weights that learners bring back after a crash.
#pragma once

#include <condition_variable>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "diloco/base/log_level.h"
#include "diloco/base/settings.h"
#include "diloco/core/syncer_core.h"
#include "diloco/storage/state_directory.h"

namespace diloco {
namespace control {
struct ShardState;
}

class Keeper {
 public:
  struct Told {  // called on the keeper's thread
    std::function<void(Persisted)> persisted;  // durability = merge: it is on the disk
    std::function<void(LogLevel, std::string)> log;
  };
  struct Pace {
    double rest = 10.0;                   // as a multiple of the time that the last cut took; 0 = no pacing
    std::uint64_t least_bytes = 1 << 20;  // of a fragment's weights. The time of smaller writes is latency, and leaves the disk free.
  };
  Keeper(std::unique_ptr<StateDirectory> directory, const Settings& settings, Told told, Pace pace = {0.0, 0});
  ~Keeper();  // stop()

  // Never waits.
  void put(Persist version, std::optional<std::string> records = {});
  void put_ordered(std::map<std::string, std::string> settings);  // SyncerCore::ordered_settings()
  void put_data(std::string records);                             // SyncerCore::data_records(), for the next version or the stop
  // Nothing is held back while it is urgent.
  void set_urgent(bool is_urgent);
  // Writes what is waiting, once; what fails now is said, and is lost unless rescue() follows. Idempotent.
  void stop();
  // After stop(): if that has left versions unstored, writes the whole state into the first of these folders that takes it.
  void rescue(const std::vector<std::string>& folders, const Settings& settings);
  // `storage` of `diloco status`, as JSON text.
  std::string status_json() const;
  void add_to(control::ShardState& state) const;
  bool failing() const;  // the last write did not succeed

 private:
  void run();
  void await_work(std::unique_lock<std::mutex>& lock, TimePoint rested_at);
  void release_held();
  void store_ordered(std::unique_lock<std::mutex>& lock);
  void store_later(std::unique_lock<std::mutex>& lock);
  void store_last_data();
  void say_budget(const RunModel& model, std::uint32_t shard);

  const std::unique_ptr<StateDirectory> directory_;
  const Durability durability_;
  const Told told_;
  const Pace pace_;

  mutable std::mutex mutex_;  // guards the rest, but for the thread
  std::condition_variable changed_;
  std::map<FragmentId, Persist> waiting_, held_, unstored_;
  std::shared_ptr<const RunModel> model_;  // of the newest version
  std::vector<Version> newest_;            // with that model. The first version of a fragment is not held back.
  std::optional<std::map<std::string, std::string>> ordered_;  // waiting, too
  std::optional<std::string> data_, held_data_;
  std::optional<LaterRecords> later_;
  TimePoint later_due_at_ = 0.0;
  bool stopping_ = false, writing_ = false, is_paced_ = false, is_urgent_ = false;
  std::uint64_t stored_ = 0, replaced_ = 0, failures_ = 0;  // versions; the second never written, as a newer one came
  std::string error_;                                      // "" = the last write succeeded
  std::thread thread_;
};

}  // namespace diloco
