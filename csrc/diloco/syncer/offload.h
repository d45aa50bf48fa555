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

  MergeResult merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel);
  // The status's `merge_device`, or "" without a device.
  std::string status_json() const;

 private:
  void count_fallback(const std::string& reason);

  const MergeDevice device_;
  const std::function<void(const std::string&)> warn_;
  mutable std::mutex mutex_;  // guards the rest
  std::uint64_t merges_ = 0, fallbacks_ = 0;
  std::string last_reason_;
  std::set<std::string> said_;
};

}  // namespace diloco
