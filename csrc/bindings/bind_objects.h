// The part of diloco._C_light that reads objects, from a syncer and from its state directory.
#pragma once

#include <pybind11/pybind11.h>

namespace diloco::bindings {

void bind_objects(pybind11::module_& m);

}  // namespace diloco::bindings
