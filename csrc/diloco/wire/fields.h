// Internal to wire: reads and writes the fields of MessagePack bodies. Every reader throws Refused with the path of the field.
#pragma once

#include <algorithm>
#include <array>
#include <limits>
#include <nlohmann/json.hpp>
#include <stdexcept>
#include <string_view>

#include "diloco/wire/messages.h"
#include "diloco/wire/msgpack.h"

namespace diloco::wire_detail {

using json = nlohmann::json;  // Bodies are written from it.
using Value = MsgpackValue;

constexpr std::uint64_t kMaxNumel = std::uint64_t{1} << 62;
constexpr std::uint64_t kMaxVersion = std::uint64_t{1} << 62;  // epochs and outer steps: counting on from it never wraps
constexpr std::size_t kMaxDims = 64;
constexpr std::size_t kMaxName = 4096;   // tensor names
constexpr std::size_t kMaxShort = 256;   // host, run id, software
constexpr std::size_t kMaxLong = 16384;  // sentences
constexpr std::size_t kMaxLearnerId = 64;

struct Refused : std::runtime_error {
  using std::runtime_error::runtime_error;
};

std::uint64_t as_uint(const Value& value, const std::string& what, std::uint64_t max = std::numeric_limits<std::uint64_t>::max());
std::string as_text(const Value& value, const std::string& what, std::size_t max, bool lines = false);
Version as_version(const Value& value, const std::string& what);
std::optional<double> as_number(const Value& value);
// A list of exactly `size` values. `form` shows it in the refusal, as in "[epoch, n]".
Value::List as_tuple(const Value& value, const std::string& what, std::size_t size, const char* form);

// One MessagePack map and the path to it, for messages.
class Map {
 public:
  Map(const Value& value, std::string path) : entries_(value.get_if<Value::Entries>()), path_(std::move(path)) {
    if (!entries_) throw Refused((path_.empty() ? "the body" : path_) + " must be a map");
  }
  std::string name(const char* key) const { return path_.empty() ? key : path_ + "." + key; }
  const Value& at(const char* key) const {
    const auto found = find(key);
    if (found == entries_->end()) throw Refused(name(key) + " is missing");
    return *found;
  }
  bool has(const char* key) const { return find(key) != entries_->end(); }
  Value::Entries entries() const { return *entries_; }
  std::uint64_t uint(const char* key, std::uint64_t max = std::numeric_limits<std::uint64_t>::max()) const {
    return as_uint(at(key), name(key), max);
  }
  std::uint32_t u32(const char* key) const { return static_cast<std::uint32_t>(uint(key, std::numeric_limits<std::uint32_t>::max())); }
  double number(const char* key) const {  // finite, at least 0
    const double number = as_number(at(key)).value_or(-1.0);
    if (number < 0.0) throw Refused(name(key) + " must be a number, at least 0");
    return number;
  }
  bool boolean(const char* key) const {
    const bool* value = at(key).get_if<bool>();
    if (!value) throw Refused(name(key) + " must be true or false");
    return *value;
  }
  std::string text(const char* key, std::size_t max, bool lines = false) const { return as_text(at(key), name(key), max, lines); }
  template <typename E>
  E choice(const char* key, E last) const {
    return static_cast<E>(uint(key, static_cast<std::uint64_t>(last)));
  }
  Value::List list(const char* key) const {
    const auto* value = at(key).get_if<Value::List>();
    if (!value) throw Refused(name(key) + " must be a list");
    return *value;
  }
  // Calls read(element, "key[i]") for each element.
  template <typename F>
  void each(const char* key, F read) const {
    std::size_t i = 0;
    for (const Value& element : list(key)) read(element, name(key) + "[" + std::to_string(i++) + "]");
  }

 private:
  Value::Entries::iterator find(std::string_view key) const { return std::ranges::find(*entries_, key, &Value::key); }

  const Value::Entries* entries_;
  std::string path_;
};

template <typename T, typename Fill>
std::optional<T> decode_map(Bytes bytes, std::string* why, const char* message, Fill fill) {
  try {
    std::array<std::byte, 4096> room;  // enough for the frequent messages
    std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
    const Value body = read_msgpack(bytes, memory);
    T out;
    fill(Map(body, ""), out);
    return out;
  } catch (const std::exception& error) {
    if (why) *why = std::string(message) + ": " + error.what();
    return std::nullopt;
  }
}

std::vector<std::uint64_t> read_uints(const Map& map, const char* key);
std::map<std::string, std::string> read_settings(const Map& map, const char* key);
InnerScale read_inner_scale(const Map& map, const char* key);

json inner_scale_json(const InnerScale& scale);
json version_json(const Version& v);
std::string pack(const json& body);

}  // namespace diloco::wire_detail
