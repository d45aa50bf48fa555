#include "bind_control.h"

#include <pybind11/stl.h>

#include <string>

#include "bindings.h"
#include "diloco/client/status_query.h"
#include "records.h"

namespace diloco::bindings {
namespace {

template <class Enum>
void bind_enum(py::module_& m, const char* name) {
  py::dict members;
  for (const char* value : value_names(Enum{})) members[py::str(value).attr("upper")()] = value;
  m.attr(name) = py::module_::import("diloco._base.old_python").attr("StrEnum")(name, members, py::arg("module") = m.attr("__name__"));
  class_of<Enum>() = m.attr(name);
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
               LedgerSums, MetricValue, ShardDetails, ShardState>(m);
  const py::handle assignment = class_of<Assignment>();
  assignment.attr("__str__") =
      py::cpp_function([](py::handle self) { return from_python<Assignment>(self).name(); }, py::is_method(assignment));
  m.def("assignment_named", [](const std::string& name) { return to_python(Assignment::named(name)); }, py::arg("name"));
  m.def("query_state", &state_of_shard, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), py::arg("in_detail"));
  m.def("send_site_message", &deliver_site_message, py::arg("endpoint"), py::arg("message"), py::arg("timeout_s"), py::arg("keys"));
}

}  // namespace diloco::bindings
