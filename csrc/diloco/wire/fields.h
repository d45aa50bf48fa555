// Internal to wire: reads and writes the fields of MessagePack bodies. Every reader throws Refused with the path of the field.
//
// Each message lists its fields once, in a function `(auto& io, auto& message)`. A FieldWriter runs that list to encode the message, and a
// FieldReader runs it to decode and validate the message.
#pragma once

#include <algorithm>
#include <array>
#include <limits>
#include <nlohmann/json.hpp>
#include <stdexcept>
#include <string_view>
#include <utility>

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

std::vector<std::uint64_t> read_uints(const Map& map, const char* key);
std::map<std::string, std::string> read_settings(const Map& map, const char* key);
InnerScale read_inner_scale(const Map& map, const char* key);
double read_signed_number(const Map& map, const char* key);

json inner_scale_json(const InnerScale& scale);
json version_json(const Version& v);
std::string pack(const json& body);

// How a value travels: write(value) returns its JSON, and read(map, key) returns the value or throws Refused.
template <class Write, class Read>
struct Form {
  Write write;
  Read read;
};

template <class Write, class Read>
Form<Write, Read> form(Write write, Read read) {
  return {write, read};
}

// The form of a value that the JSON library can write by itself.
template <class Read>
auto form(Read read) {
  return form([](const auto& value) { return json(value); }, read);
}

inline auto text_form(std::size_t max, bool lines = false) {
  return form([=](const Map& map, const char* key) { return map.text(key, max, lines); });
}

inline auto uint_form(std::uint64_t max) {
  return form([=](const Map& map, const char* key) { return map.uint(key, max); });
}

template <class Enum>
auto enum_form(Enum last) {
  return form([](Enum value) { return json(static_cast<std::uint64_t>(value)); },
              [=](const Map& map, const char* key) { return map.choice(key, last); });
}

// The form of a field that names none follows from its type.
inline auto form_of(std::uint64_t) { return uint_form(std::numeric_limits<std::uint64_t>::max()); }
inline auto form_of(std::uint32_t) {
  return form([](const Map& map, const char* key) { return map.u32(key); });
}
inline auto form_of(bool) {
  return form([](const Map& map, const char* key) { return map.boolean(key); });
}
inline auto form_of(double) {
  return form([](const Map& map, const char* key) { return map.number(key); });
}
inline auto form_of(const Version&) {
  return form(version_json, [](const Map& map, const char* key) { return as_version(map.at(key), map.name(key)); });
}
inline auto form_of(const std::vector<std::uint64_t>&) { return form(read_uints); }
inline auto form_of(const std::map<std::string, std::string>&) { return form(read_settings); }
inline auto form_of(const InnerScale&) { return form(inner_scale_json, read_inner_scale); }
template <class T>
auto form_of(const std::optional<T>&) {
  return form_of(T{});
}
template <class T, class Write, class Read>
Form<Write, Read> form_of(const T&, const Form<Write, Read>& named) {
  return named;
}

// Collects the fields of a message. It validates nothing.
class FieldWriter {
 public:
  template <class T, class... Named>
  void field(const char* key, const T& value, const Named&... named) {
    body_.emplace(key, form_of(value, named...).write(value));
  }
  template <class T, class... Named>
  void field(const char* key, const std::optional<T>& value, const Named&... named) {
    field(key, value.value_or(T{}), named...);
  }
  // A field that travels only if `is_sent`. Returns whether it does.
  template <class T, class... Named>
  bool field_if(bool is_sent, const char* key, const T& value, const Named&... named) {
    if (is_sent) field(key, value, named...);
    return is_sent;
  }
  void require(bool, const char*) {}
  template <class Check>
  void check(const Check&) {}

  json take() { return std::move(body_); }

 private:
  json::object_t body_;
};

// Fills a message from a map, in the order of its list. So the form or the check of a field may use the fields before it.
class FieldReader {
 public:
  explicit FieldReader(const Map& map) : map_(map) {}
  const Map& map() const { return map_; }

  template <class T, class... Named>
  void field(const char* key, T& value, const Named&... named) {
    value = form_of(value, named...).read(map_, key);
  }
  // A field that keeps its default if the map lacks it. Returns whether the map has it.
  template <class T, class... Named>
  bool field_if(bool, const char* key, T& value, const Named&... named) {
    if (!map_.has(key)) return false;
    field(key, value, named...);
    return true;
  }
  // Refuses the message unless `holds`. Inside a nested map, the reason is the path to that map and then `fault`.
  void require(bool holds, const char* fault) const {
    if (!holds) throw Refused(map_.name(fault));
  }
  // Runs a function that may throw Refused.
  template <class Check>
  void check(const Check& run) const {
    run();
  }

 private:
  const Map& map_;
};

template <class T, class Fields>
json write_fields(const T& message, Fields fields) {
  FieldWriter writer;
  fields(writer, message);
  return writer.take();
}

template <class T, class Fields>
T read_fields(const Map& map, Fields fields) {
  FieldReader reader(map);
  T message;
  fields(reader, message);
  return message;
}

// The form of a list of at most `most` maps, each of which has these fields.
template <class T, class Fields>
auto list_form(Fields fields, std::size_t most = kMaxMsgpackValues) {
  const auto write = [=](const std::vector<T>& elements) {
    json list = json::array();
    for (const T& element : elements) list.push_back(write_fields(element, fields));
    return list;
  };
  const auto read = [=](const Map& map, const char* key) {
    if (map.list(key).size() > most) throw Refused(map.name(key) + " has more than " + std::to_string(most) + " entries");
    std::vector<T> elements;
    map.each(key, [&](const Value& value, const std::string& what) { elements.push_back(read_fields<T>(Map(value, what), fields)); });
    return elements;
  };
  return form(write, read);
}

template <class T, class Fields>
std::string encode_fields(const T& message, Fields fields) {
  return pack(write_fields(message, fields));
}

// Returns the message, or nothing and the reason in `why`, which begins with `name`.
template <class T, class Fields>
std::optional<T> decode_fields(Bytes bytes, std::string* why, const char* name, Fields fields) {
  try {
    std::array<std::byte, 4096> room;  // enough for the frequent messages
    std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
    const Value body = read_msgpack(bytes, memory);
    return read_fields<T>(Map(body, ""), fields);
  } catch (const std::exception& error) {
    if (why) *why = std::string(name) + ": " + error.what();
    return std::nullopt;
  }
}

}  // namespace diloco::wire_detail
