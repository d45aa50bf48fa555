// The parts of diloco._C, _C_light and _C_lab, one function and one source each. GIL rule: every method that may wait releases it with
// GilFree, destructors that join threads release it too, and no C++ thread ever takes it.
#pragma once

#include <pybind11/pybind11.h>
#include <unistd.h>

#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "diloco/core/learner_core.h"
#include "diloco/fragment/layout.h"
#include "diloco/transport/keys.h"

namespace diloco::bindings {

namespace py = pybind11;
// What Python sees of a learner core's statistics.
py::dict to_dict(const LearnerStats& stats);
std::tuple<double, double, double, double> to_tuple(const InnerScale& scale);
// A tensor as Python names it: name, shape, dtype, aliases.
using PySpec = std::tuple<std::string, std::vector<std::int64_t>, std::string, std::vector<std::string>>;
// A .secret file and the syncer's .public file, both "" without keys.
using PyKeys = std::pair<std::string, std::string>;
inline KeyFiles key_files(const PyKeys& keys) { return {keys.first, keys.second}; }
Layout layout_of(const std::vector<PySpec>& tensors);  // ConfigError for a dtype that does not travel
std::vector<PySpec> specs_of(const Layout& layout);
using GilFree = py::call_guard<py::gil_scoped_release>;

// Owns a native object that has threads.
template <class Native>
class Held {
 public:
  ~Held() {
    if (forked()) {  // the threads are the parent's, there is nothing to join
      [[maybe_unused]] const auto* leaked = native_.release();
      return;
    }
    const py::gil_scoped_release release;
    native_.reset();
  }

  bool forked() const { return getpid() != pid_; }

 protected:
  std::unique_ptr<Native> native_;

 private:
  pid_t pid_ = getpid();
};

void bind_settings(py::module_& m);
void bind_plan(py::module_& m);
void bind_doctor(py::module_& m);
void bind_buffers(py::module_& m);
void bind_learner(py::module_& m);
void bind_collective(py::module_& m);
void bind_syncer(py::module_& m);
void bind_cluster(py::module_& m);
void bind_simulate(py::module_& m);
void bind_lab(py::module_& m);
void bind_bench(py::module_& m);
void bind_replay(py::module_& m);

// Throws what a handler of a pending signal raises, such as KeyboardInterrupt.
inline void check_signals() {
  const py::gil_scoped_acquire gil;
  if (PyErr_CheckSignals() != 0) throw py::error_already_set();
}

}  // namespace diloco::bindings
