// diloco._C_lab.lab_*: the models behind `diloco simulate table`, from one JSON text to another.
#include "bindings.h"
#include "diloco/lab/lab_json.h"

namespace diloco::bindings {

void bind_lab(py::module_& m) {
  m.def("lab_goodput", &lab::goodput_json, py::arg("text"), GilFree());
  m.def("lab_decoupled", &lab::decoupled_json, py::arg("text"), GilFree());
}

}  // namespace diloco::bindings
