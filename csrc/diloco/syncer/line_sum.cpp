#include "diloco/syncer/line_sum.h"

#include <fmt/format.h>

#include <array>
#include <cstdint>
#include <string_view>

namespace diloco {
namespace {

constexpr std::array<std::uint32_t, 256> kTable = [] {
  std::array<std::uint32_t, 256> table{};
  for (std::uint32_t i = 0; i < table.size(); ++i) {
    table[i] = i;
    for (int bit = 0; bit < 8; ++bit) table[i] = (table[i] >> 1) ^ ((table[i] & 1) * 0xedb88320u);
  }
  return table;
}();

std::uint32_t crc32(std::string_view text) {
  std::uint32_t crc = ~0u;
  for (const char c : text) crc = (crc >> 8) ^ kTable[(crc ^ static_cast<unsigned char>(c)) & 0xff];
  return ~crc;
}

}  // namespace

std::string with_line_sum(const std::string& line) {
  const std::string_view before(line.data(), line.size() - 1);  // without the closing brace
  return fmt::format("{},\"crc\":\"{:08x}\"}}", before, crc32(before));
}

}  // namespace diloco
