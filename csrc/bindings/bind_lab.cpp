// diloco._C_lab.lab_*: the models behind `diloco simulate table` and `diloco simulate run`, from one JSON text to another.
#include "bindings.h"
#include "diloco/lab/lab_json.h"

namespace diloco::bindings {

void bind_lab(py::module_& m) {
  m.def("lab_goodput", &lab::goodput_json, py::arg("text"), GilFree());
  m.def("lab_timeline", &lab::timeline_json, py::arg("text"), GilFree());
  m.def("lab_decoupled", &lab::decoupled_json, py::arg("text"), GilFree());
  m.def("lab_bandwidth", &lab::bandwidth_json, py::arg("text"), GilFree());
}

}  // namespace diloco::bindings
