// Counts and sizes as messages state them.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

namespace diloco {

// "1 round", "2 rounds". The noun's plural must end in a plain s.
std::string count_text(std::uint64_t count, std::string_view noun);
// "512 B", "8.1 MiB".
std::string bytes_text(std::uint64_t bytes);

}  // namespace diloco
