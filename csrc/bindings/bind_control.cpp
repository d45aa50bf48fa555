#include "bind_control.h"

#include <pybind11/stl.h>

#include <string>
#include <type_traits>

#include "bindings.h"
#include "diloco/client/status_query.h"

namespace diloco::bindings {
namespace {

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

template <class Enum>
void bind_enum(py::module_& m, const char* name) {
  py::dict members;
  for (const char* value : value_names(Enum{})) members[py::str(value).attr("upper")()] = value;
  m.attr(name) = py::module_::import("diloco._base.old_python").attr("StrEnum")(name, members, py::arg("module") = m.attr("__name__"));
  class_of<Enum>() = m.attr(name);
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

py::tuple state_of_shard(const std::string& endpoint, double timeout_s, const PyKeys& keys, bool in_detail) {
  const auto [state, bytes] = [&] {
    const py::gil_scoped_release release;
    return query_state(endpoint, in_detail, timeout_s, key_files(keys));
  }();
  return py::make_tuple(to_python(state), bytes);
}

void deliver_site_message(const std::string& endpoint, py::handle given, double timeout_s, const PyKeys& keys) {
  const auto message = from_python<control::SiteMessage>(given);
  const py::gil_scoped_release release;
  send_site_message(endpoint, message, timeout_s, key_files(keys));
}

}  // namespace

void bind_control(py::module_& m) {
  using namespace control;
  bind_enum<Order>(m, "Order");
  bind_enum<DesiredState>(m, "DesiredState");
  bind_enum<ActualState>(m, "ActualState");
  bind_enum<SiteStage>(m, "SiteStage");
  bind_records<Assignment, AssignmentGoal, AssignmentReport, SettingValue, ShardConfig, ShardPlacement, HostReport, ShardLease,
               Confirmation, SiteMessage, LearnerState, LearnerTotals, FragmentVersion, SiteState, LeaseState, DataOrigin, DatasetState,
               LedgerSums, ShardDetails, ShardState>(m);
  const py::handle assignment = class_of<Assignment>();
  assignment.attr("__str__") =
      py::cpp_function([](py::handle self) { return from_python<Assignment>(self).name(); }, py::is_method(assignment));
  m.def("assignment_named", [](const std::string& name) { return to_python(Assignment::named(name)); }, py::arg("name"));
  m.def("query_state", &state_of_shard, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), py::arg("in_detail"));
  m.def("send_site_message", &deliver_site_message, py::arg("endpoint"), py::arg("message"), py::arg("timeout_s"), py::arg("keys"));
}

}  // namespace diloco::bindings
