// Gives Python the records of wire/record.h as named tuples.
#pragma once

#include <pybind11/stl.h>

#include <string_view>
#include <type_traits>

#include "bindings.h"
#include "diloco/wire/record.h"

namespace diloco::bindings {

using control::each_field;
using control::IsOptional;
using control::IsRecord;
using control::IsVector;

// The Python class of a record or an enum. The module keeps it alive.
template <class T>
py::handle& class_of() {
  static py::handle made;
  return made;
}

// Vectors become tuples, so that every record is hashable.
template <class T>
py::object to_python(const T& value) {
  py::list parts;
  if constexpr (IsRecord<T>) {
    each_field(value, [&](std::string_view, const auto& field) { parts.append(to_python(field)); });
    return class_of<T>()(*parts);
  } else if constexpr (IsVector<T>) {
    for (const auto& element : value) parts.append(to_python(element));
    return py::tuple(parts);
  } else if constexpr (IsOptional<T>) {
    return value ? to_python(*value) : py::none();
  } else if constexpr (std::is_enum_v<T>) {
    return class_of<T>()(value_names(value).at(static_cast<std::size_t>(value)));
  } else {
    return py::cast(value);
  }
}

template <class T>
void from_python(py::handle given, T& value) {
  if constexpr (IsRecord<T>) {
    each_field(value, [&](std::string_view name, auto& field) { from_python(given.attr(py::str(name)), field); });
  } else if constexpr (IsVector<T>) {
    for (const py::handle element : given) from_python(element, value.emplace_back());
  } else if constexpr (IsOptional<T>) {
    if (!given.is_none()) from_python(given, value.emplace(typename T::value_type{}));
  } else if constexpr (std::is_enum_v<T>) {
    value = static_cast<T>(py::list(py::iter(class_of<T>())).attr("index")(given).template cast<int>());
  } else {
    value = given.cast<T>();
  }
}

template <class T>
T from_python(py::handle given) {
  T value;
  from_python(given, value);
  return value;
}

// The defaults are those of the struct, so the types of its fields must be bound first.
template <class T>
void bind_record(py::module_& m) {
  py::list defaults;
  const T blank;
  each_field(blank, [&](std::string_view, const auto& field) { defaults.append(to_python(field)); });
  const py::object named_tuple = py::module_::import("collections").attr("namedtuple");
  m.attr(T::kName) = named_tuple(T::kName, T::kFieldNames, py::arg("defaults") = defaults, py::arg("module") = m.attr("__name__"));
  class_of<T>() = m.attr(T::kName);
}

template <class... Records>
void bind_records(py::module_& m) {
  (bind_record<Records>(m), ...);
}

}  // namespace diloco::bindings
