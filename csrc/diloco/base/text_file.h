// Reads the text files that people write, within limits that keep a wrong file from exhausting memory or the stack.
#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace diloco {

constexpr std::size_t kMostNesting = 64;

// The text with \n at the end of each line and without a byte order mark. ConfigError for UTF-16; it begins with `name`.
std::string plain_text(std::string_view bytes, std::string_view name);

// The plain text of a TOML or JSON file. `kind` is for messages, as in "settings file". ConfigError if the file cannot be
// read, is larger than `most_mebibytes`, or nests brackets and dotted keys more than kMostNesting deep.
std::string read_document(const std::string& path, std::string_view kind, std::size_t most_mebibytes);

}  // namespace diloco
