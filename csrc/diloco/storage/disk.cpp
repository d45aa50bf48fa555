#include "diloco/storage/disk.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdio>
#include <cstring>

#include <fmt/format.h>

#include "diloco/base/descriptor.h"
#include "diloco/base/errors.h"

namespace diloco {
namespace {

int answer(std::int64_t result) { return result < 0 ? errno : 0; }

}  // namespace

int Disk::create(const std::string& path, int* file) {
  ::unlink(path.c_str());  // a link of that name would be followed, a pipe waited for
  *file = ::open(path.c_str(), O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0644);
  return answer(*file);
}

int Disk::write(int file, std::span<const std::byte> bytes, std::size_t* written) {
  const ssize_t result = ::write(file, bytes.data(), bytes.size());
  *written = result < 0 ? 0 : static_cast<std::size_t>(result);
  return answer(result);
}

int Disk::sync(int file) { return answer(::fsync(file)); }
int Disk::close(int file) { return answer(::close(file)); }
int Disk::rename(const std::string& from, const std::string& to) { return answer(std::rename(from.c_str(), to.c_str())); }
int Disk::remove(const std::string& path) { return answer(::unlink(path.c_str())); }

int Disk::sync_directory(const std::string& path) {
  const Descriptor directory(::open(path.c_str(), O_RDONLY | O_DIRECTORY | O_CLOEXEC));
  return directory.get() < 0 ? errno : answer(::fsync(directory.get()));
}

void check_disk(int error, const std::string& path, const char* what) {
  if (error != 0) throw StorageError(fmt::format("'{}' {}: {}", path, what, std::strerror(error)));
}

namespace {

int write_all(Disk& disk, int file, std::span<const std::byte> bytes) {
  constexpr std::size_t kAtOnce = 1 << 30;  // the kernel's own limit is just below 2 GiB
  while (!bytes.empty()) {
    std::size_t written = 0;
    const int error = disk.write(file, bytes.first(std::min(bytes.size(), kAtOnce)), &written);
    if (error != 0 && error != EINTR) return error;
    if (error == 0 && written == 0) return ENOSPC;
    bytes = bytes.subspan(written);
  }
  return 0;
}

}  // namespace

void write_file(Disk& disk, const std::string& path, const Pieces& pieces) {
  int file = -1;
  check_disk(disk.create(path, &file), path, "cannot be made");
  int error = 0;
  const char* what = "cannot be written";
  for (std::size_t i = 0; i < pieces.size() && error == 0; ++i) error = write_all(disk, file, pieces[i]);
  if (error == 0) {
    error = disk.sync(file);
    what = "cannot be synced";
  }
  if (const int closed = disk.close(file); error == 0) error = closed;
  if (error != 0) static_cast<void>(disk.remove(path));
  check_disk(error, path, what);
}

}  // namespace diloco
