#include "diloco/base/shard.h"

#include <fmt/format.h>

#include <charconv>

#include "diloco/base/errors.h"
#include "diloco/base/typed_text.h"

namespace diloco {

Shard parse_shard(const std::string& typed) {
  const std::string text(trimmed(typed));
  Shard shard{0, 0};
  const char* const end = text.data() + text.size();
  const auto [slash, error] = std::from_chars(text.data(), end, shard.index);
  const bool read = error == std::errc() && slash != end && *slash == '/' && std::from_chars(slash + 1, end, shard.count).ptr == end;
  if (!read || shard.index >= shard.count || shard.count > kMaxShards) {
    throw ConfigError(
        fmt::format("shard: expected I/N with 0 <= I < N <= {}, such as 0/4 for the first of four; got '{}'", kMaxShards, text));
  }
  return shard;
}

}  // namespace diloco
