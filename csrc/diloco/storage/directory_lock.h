// One process at a time owns a directory. The lock goes with the process, however it ends; the file says who has it.
#pragma once

#include <string>

#include "diloco/base/descriptor.h"

namespace diloco {

class DirectoryLock {
 public:
  // Throws StorageError: held by another process, which is named, or the directory cannot be written.
  explicit DirectoryLock(const std::string& directory);
  // Throws StorageError if the file is no longer the one that was locked: somebody removed it, and another process may have
  // taken the directory.
  void check() const;
  bool locked() const { return locked_; }  // false on a file system without locks

 private:
  const std::string path_;
  Descriptor file_;
  bool locked_ = false;
};

}  // namespace diloco
