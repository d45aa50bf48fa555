// diloco._C_light.FetchLine, with which `diloco export` downloads the weights.
#pragma once

#include <pybind11/pybind11.h>

namespace diloco::bindings {

void bind_fetch(pybind11::module_& m);

}  // namespace diloco::bindings
