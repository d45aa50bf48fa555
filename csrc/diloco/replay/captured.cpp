#include "diloco/replay/captured.h"

#include <fmt/format.h>

#include <filesystem>
#include <fstream>

#include "diloco/base/checksum.h"
#include "diloco/syncer/capture.h"

namespace diloco {

Captured read_captured(const std::string& folder, std::uint64_t expected) {
  const std::string path = capture_file(folder, expected);
  if (std::error_code none; !std::filesystem::is_regular_file(path, none)) return {nullptr, path + " is not there"};
  std::ifstream file(path, std::ios::binary | std::ios::ate);
  if (!file) return {nullptr, path + " cannot be opened"};
  const BufferPtr bytes = Buffer::make(static_cast<std::size_t>(file.tellg()));
  file.seekg(0);
  if (!file.read(reinterpret_cast<char*>(bytes->data()), static_cast<std::streamsize>(bytes->size()))) {
    return {nullptr, path + " cannot be read"};
  }
  if (const std::uint64_t got = checksum(bytes->bytes()); got != expected) {
    return {nullptr, fmt::format("{} is damaged: the checksum of its {} bytes is {:016x}", path, bytes->size(), got)};
  }
  return {bytes, ""};
}

}  // namespace diloco
