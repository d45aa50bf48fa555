#include "diloco/wire/control_messages.h"

#include <cmath>
#include <regex>

#include "diloco/base/errors.h"
#include "diloco/wire/fields.h"

namespace diloco::control {

using namespace wire_detail;

namespace {

constexpr std::size_t kLongestAddress = 260;  // The library's matcher needs stack in proportion to a text's length.

// Paths and the ids of an allow-list may be any bytes, which a reader would refuse.
std::string cleaned(std::string text) {
  if (!is_clean_text(text, true)) std::ranges::replace_if(text, [](unsigned char byte) { return byte < ' ' || byte > '~'; }, '?');
  return text;
}

// An empty optional is left out of its record.
template <class T>
json packed_value(const T& value) {
  if constexpr (IsRecord<T>) {
    json map = json::object();
    each_field(value, [&](std::string_view name, const auto& field) {
      if (json packed = packed_value(field); !packed.is_null()) map.emplace(name, std::move(packed));
    });
    return map;
  } else if constexpr (IsVector<T>) {
    json list = json::array();
    for (const auto& element : value) list.push_back(packed_value(element));
    return list;
  } else if constexpr (IsOptional<T>) {
    return value ? packed_value(*value) : json();
  } else if constexpr (std::is_same_v<T, std::string>) {
    return cleaned(value);
  } else if constexpr (std::is_floating_point_v<T>) {
    return std::isfinite(value) ? std::max(0.0, value) : 0.0;
  } else if constexpr (std::is_enum_v<T>) {
    return static_cast<std::uint64_t>(value);
  } else {
    return value;
  }
}

template <class T>
void unpack_value(const Value& packed, const std::string& what, T& value);

// The map may lack only the optional fields.
template <IsRecord T>
void unpack_record(const Map& map, const std::string& what, T& record) {
  each_field(record, [&]<class Field>(std::string_view name, Field& field) {
    const std::string key(name);
    if (!IsOptional<Field> || map.has(key.c_str())) unpack_value(map.at(key.c_str()), map.name(key.c_str()), field);
  });
  if constexpr (requires { record.is_valid(); }) {
    if (!record.is_valid()) throw Refused(what + " is no valid " + T::kName);
  }
}

template <class T>
void unpack_value(const Value& packed, const std::string& what, T& value) {
  if constexpr (IsRecord<T>) {
    unpack_record(Map(packed, what), what, value);
  } else if constexpr (IsVector<T>) {
    if (!packed.get_if<Value::List>()) throw Refused(what + " must be a list");
    for (const Value& element : *packed.get_if<Value::List>()) unpack_value(element, what + "[]", value.emplace_back());
  } else if constexpr (IsOptional<T>) {
    unpack_value(packed, what, value.emplace(typename T::value_type{}));
  } else if constexpr (std::is_same_v<T, std::string>) {
    value = as_text(packed, what, std::numeric_limits<std::size_t>::max(), true);  // The message's own limit bounds it.
  } else if constexpr (std::is_same_v<T, bool>) {
    if (!packed.get_if<bool>()) throw Refused(what + " must be true or false");
    value = *packed.get_if<bool>();
  } else if constexpr (std::is_floating_point_v<T>) {
    value = as_number(packed).value_or(-1.0);
    if (value < 0.0) throw Refused(what + " must be a number, at least 0");
  } else if constexpr (std::is_enum_v<T>) {
    value = static_cast<T>(as_uint(packed, what, value_names(T{}).size() - 1));
  } else {
    value = static_cast<T>(as_uint(packed, what, std::numeric_limits<T>::max()));
  }
}

template <class T>
std::optional<T> decode_record(Bytes bytes, std::string* why, const char* name) {
  return decode_fields<T>(bytes, why, name, [](const FieldReader& reader, T& record) { unpack_record(reader.map(), "the body", record); });
}

const std::regex& assignment_pattern() {
  static const std::regex pattern(R"(([A-Za-z0-9_-]{1,32})\.([1-9][0-9]{0,2})\.([0-9a-f]{8}))");
  return pattern;
}

}  // namespace

bool Assignment::is_valid() const { return std::regex_match(name(), assignment_pattern()); }

std::string Assignment::name() const { return site + "." + std::to_string(shard) + "." + tag; }

Assignment Assignment::named(const std::string& name) {
  std::smatch found;
  if (!std::regex_match(name, found, assignment_pattern()))
    throw ConfigError("expected an assignment as SITE.SHARD.TAG, got '" + name + "'");
  return {found[1], static_cast<std::uint32_t>(std::stoul(found[2])), found[3]};
}

// The first site puts the address on a command line.
bool AssignmentReport::is_valid() const {
  static const std::regex pattern(R"(([A-Za-z0-9_.-]+|\[[0-9a-fA-F:]{2,45}\]):[0-9]{1,5})");
  return assignment.is_valid() && (address.empty() || (address.size() <= kLongestAddress && std::regex_match(address, pattern)));
}

std::string encode(const SiteMessage& message) { return pack(packed_value(message)); }
std::string encode(const ShardState& state) { return pack(packed_value(state)); }

std::optional<SiteMessage> decode_site_message(Bytes bytes, std::string* why) { return decode_record<SiteMessage>(bytes, why, "SITE"); }
std::optional<ShardState> decode_shard_state(Bytes bytes, std::string* why) { return decode_record<ShardState>(bytes, why, "STATE_REPLY"); }

}  // namespace diloco::control
