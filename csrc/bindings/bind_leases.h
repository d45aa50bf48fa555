// The connection on which a learner leases data and reports its positions.
#pragma once

#include <pybind11/pybind11.h>

namespace diloco::bindings {

void bind_leases(pybind11::module_& m);

}  // namespace diloco::bindings
