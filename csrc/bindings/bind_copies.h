// Turns the weights that a joined site has kept into a state directory.
#pragma once

#include <pybind11/pybind11.h>

namespace diloco::bindings {

void bind_copies(pybind11::module_& m);

}  // namespace diloco::bindings
