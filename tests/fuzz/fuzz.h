// What the fuzzers share.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <span>
#include <string>
#include <string_view>

namespace diloco::fuzz {

inline void require(bool holds, const char* expected) {
  if (holds) return;
  std::fprintf(stderr, "expected: %s\n", expected);
  std::abort();
}

inline std::string text_of(const std::uint8_t* data, std::size_t size) { return {reinterpret_cast<const char*>(data), size}; }
inline std::span<const std::byte> bytes_of(std::string_view text) { return std::as_bytes(std::span(text)); }

// A file in memory, for parsers that take a path.
class MemoryFile {
 public:
  static constexpr const char* kFolder = "/proc/self/fd";

  explicit MemoryFile(std::string_view content) : file_(::memfd_create("fuzz", 0)) {
    require(::write(file_, content.data(), content.size()) == std::ssize(content), "a file in memory can be written");
  }
  MemoryFile(const MemoryFile&) = delete;
  ~MemoryFile() { ::close(file_); }

  std::string name() const { return std::to_string(file_); }
  std::string path() const { return kFolder + ("/" + name()); }

 private:
  const int file_;
};

}  // namespace diloco::fuzz
