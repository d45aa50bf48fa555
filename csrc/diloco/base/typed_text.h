// Reads values the way people type them, for files, flags and variables alike.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>

namespace diloco {

// Without white space at either end, and without a UTF-8 byte order mark in front.
std::string_view trimmed(std::string_view text);
std::string lower_case(std::string_view text);

// A whole number of at least 0, such as 1000, 1_000, 1e3 or 1.5e3. It is read exactly, and never through a double.
std::optional<std::uint64_t> parse_count(std::string_view text);
// A count of bytes, which may end in B, kB, MB, GB or TB (powers of 1000), or in KiB, MiB, GiB or TiB (powers of 1024).
std::optional<std::uint64_t> parse_size(std::string_view text);
std::optional<double> parse_real(std::string_view text);

}  // namespace diloco
