// Reads an untrusted MessagePack body within fixed bounds.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory_resource>
#include <span>
#include <string>
#include <string_view>
#include <variant>

namespace diloco {

constexpr int kMaxMsgpackDepth = 32;
constexpr std::size_t kMaxMsgpackValues = std::size_t{1} << 20;

// A value refers to the bytes that it was read from. A negative integer is held as a double. Nil, binary data and
// extensions, which no message has, are std::monostate.
struct MsgpackValue {
  struct List : std::span<const MsgpackValue> {};
  struct Entries : std::span<const MsgpackValue> {};

  template <typename T>
  const T* get_if() const { return std::get_if<T>(&content); }

  std::string_view key;  // if it is an entry of a map
  std::variant<std::monostate, bool, std::uint64_t, double, std::string_view, List, Entries> content;
};

// `bytes` must be exactly one MessagePack value nested at most kMaxMsgpackDepth deep, of at most kMaxMsgpackValues
// values, whose counts and lengths fit the bytes that are there, whose maps have distinct text keys, and whose floats
// are finite. Otherwise it throws std::runtime_error with the reason. Lists and maps live in `memory`.
MsgpackValue read_msgpack(std::span<const std::byte> bytes, std::pmr::monotonic_buffer_resource& memory);

// Text from a stranger that may go into logs and JSON: valid UTF-8 without control characters (newline and tab
// pass with `lines`).
bool is_clean_text(std::string_view text, bool lines);

}  // namespace diloco
