#include "diloco/storage/directory_lock.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstring>

#include <fmt/format.h>

#include "diloco/base/errors.h"
#include "diloco/storage/file_lock.h"

namespace diloco {
namespace {

std::string this_process() {
  std::array<char, 256> host{};
  ::gethostname(host.data(), host.size() - 1);
  return fmt::format("process {} on host {}", ::getpid(), host.data());
}

// The path still leads to this file.
bool same_file(int file, const std::string& path) {
  struct stat open {}, named {};
  return ::fstat(file, &open) == 0 && ::stat(path.c_str(), &named) == 0 && open.st_ino == named.st_ino &&
         open.st_dev == named.st_dev;
}

}  // namespace

DirectoryLock::DirectoryLock(const std::string& directory) : path_(directory + "/lock") {
  do {
    file_.reset(::open(path_.c_str(), O_RDWR | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0644));
    if (file_.get() < 0 && errno == ELOOP) throw StorageError(fmt::format("'{}' is a symbolic link; remove it", path_));
    if (file_.get() < 0) {
      throw StorageError(fmt::format("state directory '{}' cannot be written: {}; name one that can", directory,
                                     std::strerror(errno)));
    }
    const LockOutcome outcome = try_lock(file_.get());
    locked_ = outcome == LockOutcome::kLocked;
    if (outcome != LockOutcome::kHeld) continue;
    std::array<char, 400> holder{};
    if (::pread(file_.get(), holder.data(), holder.size() - 1, 0) < 0) holder[0] = '\0';
    throw StorageError(fmt::format("state directory '{}' is in use by {}; stop that syncer, or give this one a directory of its "
                                   "own", directory, holder[0] ? holder.data() : "another process"));
  } while (!same_file(file_.get(), path_));  // it was removed between open() and try_lock()
  // Only for people: a full disk does not make the lock worth less.
  const std::string text = this_process();
  if (::ftruncate(file_.get(), 0) == 0) {
    [[maybe_unused]] const auto written = ::pwrite(file_.get(), text.data(), text.size(), 0);
  }
}

void DirectoryLock::check() const {
  if (same_file(file_.get(), path_)) return;
  throw StorageError(fmt::format("'{}' has been removed or replaced while this syncer held it: another one may own the "
                                 "directory, so nothing more is written there", path_));
}

}  // namespace diloco
