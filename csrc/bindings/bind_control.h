// The records of wire/control_messages.h as named tuples, and the requests that carry them.
#pragma once

#include <pybind11/pybind11.h>

namespace diloco::bindings {

void bind_control(pybind11::module_& m);

}  // namespace diloco::bindings
