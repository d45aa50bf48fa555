// A record is a struct that names its fields once, with DILOCO_RECORD. Its MessagePack form (control_messages.cpp) and its Python class
// (bindings/bind_control.cpp) both follow from that list.
//
// A field is a number that is not negative, a bool, a text, an enum with value_names(), a record, or a vector or an optional of those. A
// record with a member is_valid() is refused when it is decoded and that returns false.
#pragma once

#include <concepts>
#include <cstddef>
#include <optional>
#include <string_view>
#include <tuple>
#include <vector>

#define DILOCO_RECORD(Type, ...)                                           \
  static constexpr const char *kName = #Type, *kFieldNames = #__VA_ARGS__; \
  auto fields() { return std::tie(__VA_ARGS__); }                          \
  auto fields() const { return std::tie(__VA_ARGS__); }                    \
  bool operator==(const Type&) const = default

namespace diloco::control {

template <class T>
concept IsRecord = requires { T::kFieldNames; };
template <class T>
concept IsVector = std::same_as<T, std::vector<typename T::value_type>>;
template <class T>
concept IsOptional = std::same_as<T, std::optional<typename T::value_type>>;

// Calls visit(name, field) for each field, in order.
template <class Record, class Visit>
void each_field(Record& record, Visit visit) {
  std::string_view names = Record::kFieldNames;
  const auto next_name = [&names] {
    const std::string_view name = names.substr(0, names.find(','));
    names.remove_prefix(name.size() == names.size() ? name.size() : name.size() + std::string_view(", ").size());
    return name;
  };
  std::apply([&](auto&... field) { (visit(next_name(), field), ...); }, record.fields());
}

}  // namespace diloco::control
