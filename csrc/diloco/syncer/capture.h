// Payloads that were merged and first weights, kept in a folder for `diloco replay`: one file each, named by the checksum of its
// bytes (xxh3-64), which the event log has too. The same bytes are kept once, and a file tells by itself whether it is whole.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <mutex>
#include <span>
#include <string>

#include "diloco/base/types.h"

namespace diloco {

struct CaptureOptions {
  std::string folder;             // made if it does not exist; "" = keep nothing
  std::uint64_t limit_bytes = 0;  // of all files there; 0 = half of what is free at the start
};

class Capture {
 public:
  // Throws ConfigError if nothing can be written there. `ended` is told once, with the reason, when no more can be kept; on
  // the thread that finds out.
  Capture(CaptureOptions options, std::function<void(const std::string&)> ended);

  // Thread-safe. Returns when the kernel has the bytes: they survive the process, not the machine. Trouble ends the capture, never
  // the caller.
  void keep(std::span<const std::byte> payload, std::uint64_t checksum);

  bool on() const { return !options_.folder.empty(); }
  std::uint64_t limit_bytes() const { return options_.limit_bytes; }
  // For the status: {folder, bytes, limit_bytes, ended: why, or ""} as JSON; "" if nothing is kept.
  std::string status_json() const;

 private:
  void end(const std::string& why);

  CaptureOptions options_;
  const std::function<void(const std::string&)> ended_;
  std::atomic<std::uint64_t> bytes_{0};  // of the files
  mutable std::mutex mutex_;             // guards why_
  std::string why_;                      // it has ended
};

std::string capture_file(const std::string& folder, std::uint64_t checksum);

}  // namespace diloco
