// Internal to wire: reads and writes the fields of MessagePack bodies. Every reader throws Refused with the path of the field.
#pragma once

#include <cmath>
#include <limits>
#include <nlohmann/json.hpp>
#include <stdexcept>
#include <string_view>

#include "diloco/wire/messages.h"
#include "diloco/wire/msgpack.h"

namespace diloco::wire_detail {

using json = nlohmann::json;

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

std::uint64_t as_uint(const json& value, const std::string& what, std::uint64_t max = std::numeric_limits<std::uint64_t>::max());
std::string as_text(const json& value, const std::string& what, std::size_t max, bool lines = false);
Version as_version(const json& value, const std::string& what);

// One MessagePack map and the path to it, for messages.
class Map {
 public:
  Map(const json& value, std::string path) : value_(value), path_(std::move(path)) {
    if (!value.is_object()) throw Refused((path_.empty() ? "the body" : path_) + " must be a map");
  }
  std::string name(const char* key) const { return path_.empty() ? key : path_ + "." + key; }
  const json& at(const char* key) const {
    const auto found = value_.find(std::string_view(key));
    if (found == value_.end()) throw Refused(name(key) + " is missing");
    return *found;
  }
  bool has(const char* key) const { return value_.contains(std::string_view(key)); }
  std::uint64_t uint(const char* key, std::uint64_t max = std::numeric_limits<std::uint64_t>::max()) const {
    return as_uint(at(key), name(key), max);
  }
  std::uint32_t u32(const char* key) const { return static_cast<std::uint32_t>(uint(key, std::numeric_limits<std::uint32_t>::max())); }
  double number(const char* key) const {  // finite, at least 0
    const json& value = at(key);
    const double number = value.is_number() ? value.get<double>() : -1.0;
    if (!std::isfinite(number) || number < 0.0) throw Refused(name(key) + " must be a number, at least 0");
    return number;
  }
  bool boolean(const char* key) const {
    if (!at(key).is_boolean()) throw Refused(name(key) + " must be true or false");
    return at(key).get<bool>();
  }
  std::string text(const char* key, std::size_t max, bool lines = false) const { return as_text(at(key), name(key), max, lines); }
  template <typename E>
  E choice(const char* key, E last) const {
    return static_cast<E>(uint(key, static_cast<std::uint64_t>(last)));
  }
  // Calls read(element, "key[i]") for each element.
  template <typename F>
  void each(const char* key, F read) const {
    const json& list = at(key);
    if (!list.is_array()) throw Refused(name(key) + " must be a list");
    std::size_t i = 0;
    for (const json& element : list) read(element, name(key) + "[" + std::to_string(i++) + "]");
  }

 private:
  const json& value_;
  std::string path_;
};

template <typename T, typename Fill>
std::optional<T> decode_map(Bytes bytes, std::string* why, const char* message, Fill fill) {
  try {
    std::string reason;
    if (!msgpack_well_formed(bytes, &reason)) throw Refused(reason);
    const auto* first = reinterpret_cast<const std::uint8_t*>(bytes.data());
    const json body = json::from_msgpack(first, first + bytes.size());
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

json version_json(const Version& v);
std::string pack(const json& body);

}  // namespace diloco::wire_detail
