#include "diloco/storage/regular_file.h"

#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <utility>

#include <fmt/format.h>

#include "diloco/base/errors.h"

namespace diloco {

RegularFile::RegularFile(std::string path)
    : path_(std::move(path)), file_(::open(path_.c_str(), O_RDONLY | O_NONBLOCK | O_NOCTTY | O_CLOEXEC)) {
  if (file_.get() < 0) fail(fmt::format("cannot be opened: {}", std::strerror(errno)));
  struct stat status {};
  if (::fstat(file_.get(), &status) != 0 || !S_ISREG(status.st_mode)) fail("is not a regular file");
  left_ = static_cast<std::uint64_t>(status.st_size);
}

void RegularFile::read(void* to, std::uint64_t bytes) {
  if (bytes > left_) fail("ends too early");
  left_ -= bytes;
  for (std::uint64_t done = 0; done < bytes;) {
    const ssize_t got = ::read(file_.get(), static_cast<char*>(to) + done, bytes - done);
    if (got > 0) done += static_cast<std::uint64_t>(got);
    else if (got == 0) fail("ends too early");
    else if (errno != EINTR) fail(fmt::format("cannot be read: {}", std::strerror(errno)));
  }
}

void RegularFile::fail(const std::string& why) const { throw StorageError(fmt::format("'{}' {}", path_, why)); }

}  // namespace diloco
