// diloco._C: the module that is linked against torch, and its versions.
#include "bindings.h"

#include <torch/version.h>

#include "diloco/base/version.h"
#include "diloco/transport/transport.h"
#include "diloco/wire/header.h"
#include "translate_errors.h"
#include "workloads.h"

PYBIND11_MODULE(_C, m) {
  using namespace diloco;
  namespace py = pybind11;
  m.doc() = "Native part of diloco. Use the names of the package `diloco` instead.";
  py::register_exception_translator(&bindings::translate_errors);

  m.attr("__version__") = kVersion;
  m.attr("PROTOCOL_VERSION") = static_cast<int>(kProtocolVersion);
  m.attr("TORCH_VERSION") = TORCH_VERSION;
  m.def("parse_endpoint", &parse_endpoint, py::arg("text"));

  bindings::bind_plan(m);
  bindings::bind_doctor(m);
  bindings::bind_buffers(m);
  bindings::bind_learner(m);
  bindings::bind_collective(m);
  bindings::bind_syncer(m);
  bindings::bind_workloads(m);
  bindings::bind_replay(m);
}
