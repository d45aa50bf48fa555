#include "workloads.h"

#include <pybind11/stl.h>

#include "bindings.h"
#include "diloco/bench/sync.h"
#include "diloco/torch/device/tensor_merger.h"

namespace diloco::bindings {
namespace {

void add_sync(Workloads& self, const std::vector<PySpec>& tensors, const std::map<std::string, std::string>& settings, unsigned members,
              const std::string& device) {
  const TensorMerger merger = device.empty() ? nullptr : open_merge_device(device, {}).merge;
  self.add({bench::sync_workload(layout_of(tensors), Settings::from_map(settings), members, self.parallel(), merger)});
}

void add_codec(Workloads& self, std::uint64_t elements) { self.add(bench::codec_workloads(elements, self.parallel())); }

}  // namespace

void bind_workloads(py::module_& m) {
  py::class_<Workloads>(m, "Workloads")
      .def(py::init<unsigned>(), py::arg("threads"))
      .def("add_sync", &add_sync, py::arg("tensors"), py::arg("settings"), py::arg("members"), py::arg("device"), GilFree())
      .def("add_codec", &add_codec, py::arg("elements"), GilFree())
      .def("bytes", &Workloads::bytes)
      .def("run", &Workloads::run, py::arg("name"), GilFree());
}

}  // namespace diloco::bindings
