// The connection on which a learner leases data and reports its positions.
#pragma once

#include <pybind11/pybind11.h>

#include "diloco/wire/lease_messages.h"

namespace diloco::bindings {

// The keys are those of the message, and any may be left out.
Lease lease_in(const pybind11::dict& given);
void bind_leases(pybind11::module_& m);

}  // namespace diloco::bindings
