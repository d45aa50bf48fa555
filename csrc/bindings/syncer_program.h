// `diloco syncer`, which both modules offer. Only the one with torch can open a merge device.
#pragma once

#include <pybind11/stl.h>

#include "bindings.h"
#include "diloco/syncer/syncer.h"

namespace diloco::bindings {

inline void bind_syncer_program(py::module_& m, OpenMergeDevice open_device) {
  const auto run = [open_device](std::vector<std::string> arguments) {
    std::vector<char*> argv;
    argv.reserve(arguments.size() + 1);
    for (auto& argument : arguments) argv.push_back(argument.data());
    argv.push_back(nullptr);
    return run_syncer_program(static_cast<int>(arguments.size()), argv.data(), open_device);
  };
  m.def("run_syncer_program", run, py::arg("arguments"), GilFree());
}

}  // namespace diloco::bindings
