#include "diloco/replay/captured.h"

#include <fmt/format.h>

#include <filesystem>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/storage/regular_file.h"
#include "diloco/syncer/capture.h"

namespace diloco {

Captured read_captured(const std::string& folder, std::uint64_t expected) {
  const std::string path = capture_file(folder, expected);
  if (std::error_code none; !std::filesystem::exists(path, none)) return {nullptr, path + " is not there"};
  BufferPtr bytes;
  try {
    RegularFile file(path);
    bytes = Buffer::make(file.left());
    file.read(bytes->data(), bytes->size());
  } catch (const StorageError& error) {
    return {nullptr, error.what()};
  }
  if (const std::uint64_t got = checksum(bytes->bytes()); got != expected) {
    return {nullptr, fmt::format("{} is damaged: the checksum of its {} bytes is {:016x}", path, bytes->size(), got)};
  }
  return {bytes, ""};
}

}  // namespace diloco
