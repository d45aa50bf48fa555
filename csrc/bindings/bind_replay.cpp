// diloco._C.Replay: a run's event log, line by line (replay/replay.h).
#include <pybind11/stl.h>
#include <torch/csrc/utils/pybind.h>

#include <tuple>

#include "bindings.h"
#include "diloco/replay/replay.h"
#include "named_weights.h"

namespace diloco::bindings {
namespace {

const char* name(Replayed::Kind kind) {
  switch (kind) {
    case Replayed::Kind::kNothing: return "nothing";
    case Replayed::Kind::kSame: return "same";
    case Replayed::Kind::kNotCaptured: return "not captured";
    case Replayed::Kind::kDiffers: return "differs";
  }
  return "";
}

std::tuple<std::string, std::string, std::vector<double>> take(Replay& self, const std::string& line, bool cosines) {
  Replayed done = self.take(line, cosines);
  return {name(done.kind), std::move(done.text), std::move(done.cosines)};
}

}  // namespace

void bind_replay(py::module_& m) {
  py::class_<Replay>(m, "Replay")
      .def(py::init<std::string, unsigned>(), py::arg("capture"), py::arg("threads"))
      .def("take", &take, py::arg("line"), py::arg("cosines"), GilFree())
      .def("weights", [](const Replay& self) { return named_weights(self.layout(), self.weights()); }, GilFree());
}

}  // namespace diloco::bindings
