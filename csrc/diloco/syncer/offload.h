// Runs a syncer's merges on its merge device, and on the host when that fails. It owns the counts of both. Thread-safe.
#pragma once

#include <cstdint>
#include <functional>
#include <mutex>
#include <set>
#include <string>

#include "diloco/merge/merge.h"

namespace diloco {

struct MergeDevice {
  std::string name;
  TensorMerger merge;  // null without a device
};

class Offload {
 public:
  // `warn` hears of each reason for a merge on the host once, on the thread that merges.
  Offload(MergeDevice device, std::function<void(const std::string&)> warn) : device_(std::move(device)), warn_(std::move(warn)) {}

  MergeResult merge(FragmentId fragment, const MergeJob& job, BufferPool& pool, const Parallel& parallel);
  // Whether a new process is likely to get the device back. After some errors CUDA fails every call until the process ends. The sign is
  // several errors in a row, which began with a fragment that the device had merged before. A device that fails at once, or whenever a
  // certain fragment comes, would do the same after a restart.
  bool needs_restart() const;
  // The status's `merge_device`, or "" without a device.
  std::string status_json() const;

 private:
  void note_attempt(FragmentId fragment, bool threw);
  void count_fallback(const std::string& reason);

  const MergeDevice device_;
  const std::function<void(const std::string&)> warn_;
  mutable std::mutex mutex_;  // guards the rest
  std::uint64_t merges_ = 0, fallbacks_ = 0;
  std::string last_reason_;
  std::set<std::string> said_;
  std::set<FragmentId> proven_;   // those that the device has merged
  unsigned errors_in_a_row_ = 0;  // on such fragments
  bool began_unproven_ = false;   // the present row of errors began with another one
};

}  // namespace diloco
