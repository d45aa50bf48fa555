#include "diloco/base/text_file.h"

#include <fmt/format.h>

#include <algorithm>
#include <array>
#include <fstream>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

// The deepest nesting outside strings and comments. It takes both to end with their line.
std::size_t nesting_of(std::string_view text) {
  std::size_t deepest = 0, brackets = 0, dots = 0;
  char ends_at = 0;  // what closes the string or comment that is open
  for (std::size_t i = 0; i < text.size(); ++i) {
    const char c = text[i];
    if (ends_at != 0 && c != '\n') {
      if (c == '\\' && ends_at == '"') ++i;
      if (c == ends_at) ends_at = 0;
      continue;
    }
    ends_at = c == '"' || c == '\'' ? c : c == '#' ? '\n' : '\0';
    if (c == '[' || c == '{') ++brackets;
    if ((c == ']' || c == '}') && brackets > 0) --brackets;
    if (c == '.') ++dots;
    if (c == '\n' || c == ',' || c == '=') dots = 0;
    deepest = std::max(deepest, brackets + dots);
  }
  return deepest;
}

}  // namespace

std::string plain_text(std::string_view bytes, std::string_view name) {
  if (bytes.starts_with("\xFF\xFE") || bytes.starts_with("\xFE\xFF")) {
    throw ConfigError(fmt::format("{} is encoded in UTF-16; save it as UTF-8", name));
  }
  if (bytes.starts_with("\xEF\xBB\xBF")) bytes.remove_prefix(3);
  std::string text;
  text.reserve(bytes.size());
  for (std::size_t i = 0; i < bytes.size(); ++i) {
    if (bytes.substr(i, 2) != "\r\n") text += bytes[i] == '\r' ? '\n' : bytes[i];
  }
  return text;
}

std::string read_document(const std::string& path, std::string_view kind, std::size_t most_mebibytes) {
  const std::string name = fmt::format("the {} {}", kind, path);
  std::ifstream in(path, std::ios::binary);
  std::string bytes;
  for (std::array<char, 1 << 16> block{}; in.read(block.data(), block.size()).gcount() > 0;) {
    bytes.append(block.data(), static_cast<std::size_t>(in.gcount()));
    if (bytes.size() > most_mebibytes << 20) {
      throw ConfigError(fmt::format("{} is larger than the limit of {} MiB; check that this is the right file", name, most_mebibytes));
    }
  }
  if (!in.is_open() || in.bad()) throw ConfigError(fmt::format("cannot read {}; check the path and its permissions", name));
  std::string text = plain_text(bytes, name);
  if (nesting_of(text) > kMostNesting) {
    throw ConfigError(
        fmt::format("{} is nested deeper than the limit of {} levels; check that this is the right file", name, kMostNesting));
  }
  return text;
}

}  // namespace diloco
