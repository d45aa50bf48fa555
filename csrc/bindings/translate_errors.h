// The one place where C++ errors become Python types: ConfigError -> ValueError, TransportError -> ConnectionError,
// StorageError -> OSError. pybind11 makes a RuntimeError of any other std::exception. The attribute `code` has the message's code.
#pragma once

#include <pybind11/pybind11.h>

#include <exception>

#include "diloco/base/codes.h"
#include "diloco/base/errors.h"

namespace diloco::bindings {

inline void translate_errors(std::exception_ptr thrown) {  // NOLINT(performance-unnecessary-value-param): pybind11's signature
  const auto raise = [](PyObject* type, const std::exception& error, std::string_view otherwise = {}) {
    // A message may quote bytes of a damaged file.
    const pybind11::object raised = pybind11::handle(type)(pybind11::bytes(error.what()).attr("decode")("utf-8", "backslashreplace"));
    const std::string_view code = split_code(error.what()).code;
    raised.attr("code") = std::string(code.empty() ? otherwise : code);
    pybind11::set_error(type, raised);
  };
  try {
    if (thrown) std::rethrow_exception(thrown);
  } catch (const ConfigError& error) {
    raise(PyExc_ValueError, error);
  } catch (const TransportError& error) {
    raise(PyExc_ConnectionError, error, "no-answer");
  } catch (const StorageError& error) {
    raise(PyExc_OSError, error);
  }
}

}  // namespace diloco::bindings
