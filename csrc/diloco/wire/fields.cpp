#include "diloco/wire/fields.h"

namespace diloco::wire_detail {

std::uint64_t as_uint(const Value& value, const std::string& what, std::uint64_t max) {
  if (!value.get_if<std::uint64_t>()) throw Refused(what + " must be a non-negative integer");
  const auto n = std::get<std::uint64_t>(value.content);
  if (n > max) throw Refused(what + " is " + std::to_string(n) + ", at most " + std::to_string(max) + " is allowed");
  return n;
}

std::string as_text(const Value& value, const std::string& what, std::size_t max, bool lines) {
  if (!value.get_if<std::string_view>()) throw Refused(what + " must be text");
  const auto text = std::get<std::string_view>(value.content);
  if (text.size() > max) {
    throw Refused(what + " has " + std::to_string(text.size()) + " bytes, at most " + std::to_string(max) + " are allowed");
  }
  if (!is_clean_text(text, lines)) throw Refused(what + " has control characters or is not UTF-8");
  return std::string(text);
}

Version as_version(const Value& value, const std::string& what) {
  const auto pair = as_tuple(value, what, 2, "[epoch, n]");
  return {as_uint(pair[0], what, kMaxVersion), as_uint(pair[1], what, kMaxVersion)};
}

std::optional<double> as_number(const Value& value) {
  if (const auto* n = value.get_if<std::uint64_t>()) return static_cast<double>(*n);
  if (const auto* x = value.get_if<double>()) return *x;
  return std::nullopt;
}

Value::List as_tuple(const Value& value, const std::string& what, std::size_t size, const char* form) {
  const auto* list = value.get_if<Value::List>();
  if (!list || list->size() != size) throw Refused(what + " must be " + form);
  return *list;
}

std::map<std::string, std::string> read_settings(const Map& map, const char* key) {
  std::map<std::string, std::string> out;
  for (const Value& text : Map(map.at(key), map.name(key)).entries()) {
    const std::string name(text.key);
    if (name.size() > kMaxShort || !is_clean_text(name, false)) throw Refused(map.name(key) + " has a bad name");
    out[name] = as_text(text, map.name(key) + "." + name, kMaxLong, true);
  }
  return out;
}

std::vector<std::uint64_t> read_uints(const Map& map, const char* key) {
  std::vector<std::uint64_t> out;
  map.each(key, [&](const Value& v, const std::string& what) { out.push_back(as_uint(v, what)); });
  return out;
}

InnerScale read_inner_scale(const Map& map, const char* key) {
  const Map fields(map.at(key), map.name(key));
  const InnerScale scale{fields.number("rate"), fields.number("momentum_power"), fields.number("variance_power"), fields.number("room")};
  if (!scale.is_valid()) throw Refused(map.name(key) + " must have numbers above 0 and up to 1000, and a variance_power of at most 1");
  return scale;
}

double read_signed_number(const Map& map, const char* key) {
  const std::optional<double> number = as_number(map.at(key));
  if (!number) throw Refused(map.name(key) + " must be a number");
  return *number;
}

json inner_scale_json(const InnerScale& scale) {
  return {{"rate", scale.rate}, {"momentum_power", scale.momentum_power}, {"variance_power", scale.variance_power}, {"room", scale.room}};
}

json version_json(const Version& v) { return json::array({v.epoch, v.n}); }

std::string pack(const json& body) {
  std::string out;
  json::to_msgpack(body, out);
  return out;
}

}  // namespace diloco::wire_detail
