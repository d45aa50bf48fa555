// The one place where C++ errors become Python types: ConfigError -> ValueError, TransportError -> ConnectionError,
// StorageError -> OSError. pybind11 makes a RuntimeError of any other std::exception.
#pragma once

#include <pybind11/pybind11.h>

#include <exception>

#include "diloco/base/errors.h"

namespace diloco::bindings {

inline void translate_errors(std::exception_ptr thrown) {  // NOLINT(performance-unnecessary-value-param): pybind11's signature
  const auto raise = [](PyObject* type, const std::exception& error) {
    // A message may quote bytes of a damaged file.
    pybind11::set_error(type, pybind11::bytes(error.what()).attr("decode")("utf-8", "backslashreplace"));
  };
  try {
    if (thrown) std::rethrow_exception(thrown);
  } catch (const ConfigError& error) {
    raise(PyExc_ValueError, error);
  } catch (const TransportError& error) {
    raise(PyExc_ConnectionError, error);
  } catch (const StorageError& error) {
    raise(PyExc_OSError, error);
  }
}

}  // namespace diloco::bindings
