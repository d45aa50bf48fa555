#include "diloco/wire/fields.h"

namespace diloco::wire_detail {

std::uint64_t as_uint(const json& value, const std::string& what, std::uint64_t max) {
  // Other encoders may use the signed forms for small positive numbers.
  const bool negative = value.is_number_integer() && !value.is_number_unsigned() && value.get<std::int64_t>() < 0;
  if (!value.is_number_integer() || negative) throw Refused(what + " must be a non-negative integer");
  const auto n = value.get<std::uint64_t>();
  if (n > max) throw Refused(what + " is " + std::to_string(n) + ", at most " + std::to_string(max) + " is allowed");
  return n;
}

std::string as_text(const json& value, const std::string& what, std::size_t max, bool lines) {
  if (!value.is_string()) throw Refused(what + " must be text");
  const auto& text = value.get_ref<const std::string&>();
  if (text.size() > max) {
    throw Refused(what + " has " + std::to_string(text.size()) + " bytes, at most " + std::to_string(max) + " are allowed");
  }
  if (!is_clean_text(text, lines)) throw Refused(what + " has control characters or is not UTF-8");
  return text;
}

Version as_version(const json& value, const std::string& what) {
  if (!value.is_array() || value.size() != 2) throw Refused(what + " must be [epoch, n]");
  return {as_uint(value[0], what, kMaxVersion), as_uint(value[1], what, kMaxVersion)};
}

std::map<std::string, std::string> read_settings(const Map& map, const char* key) {
  std::map<std::string, std::string> out;
  const json& value = map.at(key);
  if (!value.is_object()) throw Refused(map.name(key) + " must be a map");
  for (const auto& [name, text] : value.items()) {
    if (name.size() > kMaxShort || !is_clean_text(name, false)) throw Refused(map.name(key) + " has a bad name");
    out[name] = as_text(text, map.name(key) + "." + name, kMaxLong, true);
  }
  return out;
}

std::vector<std::uint64_t> read_uints(const Map& map, const char* key) {
  std::vector<std::uint64_t> out;
  map.each(key, [&](const json& v, const std::string& what) { out.push_back(as_uint(v, what)); });
  return out;
}

json version_json(const Version& v) { return json::array({v.epoch, v.n}); }

std::string pack(const json& body) {
  std::string out;
  json::to_msgpack(body, out);
  return out;
}

}  // namespace diloco::wire_detail
