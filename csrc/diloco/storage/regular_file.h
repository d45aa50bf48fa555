// A file to read from a folder that others may change. What it is and how long is asked of the open file, not of its name: a
// pipe or a device that takes its place at any moment is neither waited for nor read.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/base/descriptor.h"

namespace diloco {

// One thread at a time. Every failure is a StorageError that names the path.
class RegularFile {
 public:
  explicit RegularFile(std::string path);

  void read(void* to, std::uint64_t bytes);  // the next ones, all of them
  std::uint64_t left() const { return left_; }
  [[noreturn]] void fail(const std::string& why) const;

 private:
  const std::string path_;
  const Descriptor file_;
  std::uint64_t left_ = 0;
};

}  // namespace diloco
