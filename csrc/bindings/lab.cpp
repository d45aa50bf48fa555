// diloco._C_lab: the laboratory's simulators and benchmarks. It links its own copy of the production cores.
#include "bindings.h"

PYBIND11_MODULE(_C_lab, m) {
  using namespace diloco::bindings;
  m.doc() = "Native part of diloco's laboratory. Use `diloco.sim` and the commands instead.";
  py::module_::import("diloco._C");  // It registers the classes that both modules use, and translates the errors of both.

  bind_cluster(m);
  bind_simulate(m);
  bind_lab(m);
  bind_bench(m);
}
