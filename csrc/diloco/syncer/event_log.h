// Append-only file of JSON lines: everything the syncer decided. One owner (the I/O thread). A line reaches the kernel
// before append() returns, so it survives the process; it does not wait for the disk.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/base/descriptor.h"

namespace diloco {

// The highest epoch any earlier life of the syncer recorded in this log; 0 if there is none. Torn and foreign lines are
// skipped. Epochs that only the log remembers must not be used again, or two lives' versions could not be told apart.
std::uint64_t highest_epoch(const std::string& path);

// Throws ConfigError if an earlier life that wrote this log had another run_id; one that is empty goes with any.
void expect_log_of_run(const std::string& path, const std::string& run_id);

class EventLog {
 public:
  explicit EventLog(const std::string& path);  // "" writes nothing; throws ConfigError if the file cannot be opened for appending

  // Adds a newline. False if the line could not be written whole; the reason is in last_error().
  // If the file has been renamed, a new one is begun. PATH.head may keep the last `start` and `epoch` of the old one.
  bool append(const std::string& line);
  std::uint64_t failures() const { return failures_; }
  const std::string& last_error() const { return last_error_; }

 private:
  void follow_rename();

  std::string path_;
  Descriptor fd_;
  bool torn_ = false;  // the file ends in part of a line
  std::uint64_t failures_ = 0;
  std::string last_error_;
};

}  // namespace diloco
