#include "diloco/syncer/capture.h"

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include <cerrno>
#include <cstring>
#include <filesystem>
#include <utility>

#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

namespace fs = std::filesystem;

// "" if all of it was written. A file that is not whole is taken away: it would only need room.
std::string write_file(const std::string& path, std::span<const std::byte> bytes) {
  // A link of that name is not followed, and a pipe is not waited for.
  const int fd = ::open(path.c_str(), O_WRONLY | O_CREAT | O_TRUNC | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0644);
  if (fd < 0) return std::strerror(errno);
  int error = 0;
  while (!bytes.empty() && error == 0) {
    const ssize_t n = ::write(fd, bytes.data(), bytes.size());
    if (n > 0) bytes = bytes.subspan(static_cast<std::size_t>(n));
    else if (n == 0 || errno != EINTR) error = n == 0 ? ENOSPC : errno;
  }
  if (::close(fd) != 0 && error == 0) error = errno;  // some file systems tell of a full disk only here
  if (error != 0) ::unlink(path.c_str());
  return error == 0 ? "" : std::strerror(error);
}

std::uint64_t bytes_in(const std::string& folder) {
  std::uint64_t bytes = 0;
  for (const auto& file : fs::directory_iterator(folder)) {
    std::error_code gone;
    const auto size = file.file_size(gone);
    if (!gone) bytes += size;
  }
  return bytes;
}

}  // namespace

std::string capture_file(const std::string& folder, std::uint64_t checksum) {
  return fmt::format("{}/{:016x}.payload", folder, checksum);
}

Capture::Capture(CaptureOptions options, std::function<void(const std::string&)> ended)
    : options_(std::move(options)), ended_(std::move(ended)) {
  if (!on()) return;
  std::error_code error;
  fs::create_directories(options_.folder, error);
  const std::string probe = options_.folder + "/.probe";
  const std::string why = error ? error.message() : write_file(probe, std::as_bytes(std::span("probe")));
  if (!why.empty()) {
    throw ConfigError(fmt::format("capture: cannot write into the folder '{}': {}; name one that can be written, with room for "
                                  "the contributions of the run", options_.folder, why));
  }
  ::unlink(probe.c_str());
  bytes_ = bytes_in(options_.folder);
  if (options_.limit_bytes == 0) options_.limit_bytes = bytes_ + fs::space(options_.folder).available / 2;
}

void Capture::keep(std::span<const std::byte> payload, std::uint64_t checksum) {
  {
    const std::lock_guard lock(mutex_);
    if (!on() || !why_.empty()) return;
  }
  const std::string path = capture_file(options_.folder, checksum);
  std::error_code none;
  const auto there = fs::file_size(path, none);
  if (!none && there == payload.size()) return;
  if (bytes_.fetch_add(payload.size()) + payload.size() > options_.limit_bytes) {
    bytes_ -= payload.size();
    return end(fmt::format("it would need more than its {} bytes (--capture-bytes)", options_.limit_bytes));
  }
  if (const std::string trouble = write_file(path, payload); !trouble.empty()) {
    bytes_ -= payload.size();
    end(trouble);
  }
}

void Capture::end(const std::string& why) {
  {
    const std::lock_guard lock(mutex_);
    if (!why_.empty()) return;
    why_ = why;
  }
  ended_(why);
}

std::string Capture::status_json() const {
  if (!on()) return "";
  const std::lock_guard lock(mutex_);
  return nlohmann::json{{"folder", options_.folder}, {"bytes", bytes_.load()}, {"limit_bytes", options_.limit_bytes},
                        {"ended", why_}}.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);  // any path
}

}  // namespace diloco
