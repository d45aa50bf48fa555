// Which part of a sharded syncer a process is.
#pragma once

#include <cstdint>
#include <string>

namespace diloco {

constexpr std::uint32_t kMaxShards = 1024;

struct Shard {
  std::uint32_t index = 0, count = 1;
  bool operator==(const Shard&) const = default;
};

// Reads "I/N". Throws ConfigError.
Shard parse_shard(const std::string& typed);

}  // namespace diloco
