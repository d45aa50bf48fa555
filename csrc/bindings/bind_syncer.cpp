// diloco._C.Syncer over the syncer shell, and the global weights as tensors.
#include <pybind11/stl.h>
#include <torch/csrc/utils/pybind.h>

#include <utility>

#include "bindings.h"
#include "diloco/base/errors.h"
#include "diloco/storage/shard_folders.h"
#include "named_weights.h"
#include "diloco/syncer/syncer.h"
#include "diloco/torch/device/tensor_merger.h"
#include "syncer_program.h"

namespace diloco::bindings {
namespace {

class PySyncer : public Held<Syncer> {
 public:
  explicit PySyncer(SyncerOptions options) {
    const py::gil_scoped_release release;
    native_ = std::make_unique<Syncer>(std::move(options));
  }
  Syncer& get() {
    if (forked()) throw std::logic_error("diloco.Syncer belongs to the process that made it, not to a fork of it");
    return *native_;
  }
};

std::unique_ptr<PySyncer> make_syncer(const std::map<std::string, std::string>& settings, std::string bind,
                                      bool insecure, std::string key_file, std::string allow_list, unsigned merge_threads,
                                      std::string event_log, std::string state_dir, std::string endpoint_file, double shutdown_s,
                                      const std::string& merge_device, std::string capture, std::string from_snapshot,
                                      const std::string& shard) {
  SyncerOptions options;
  options.shard = parse_shard(shard);
  options.settings = Settings::from_map(settings);
  options.bind = std::move(bind);
  options.insecure = insecure;
  options.key_file = std::move(key_file);
  options.allow_list = std::move(allow_list);
  options.merge_threads = merge_threads;
  options.event_log = std::move(event_log);
  options.state_dir = std::move(state_dir);
  options.from_snapshot = std::move(from_snapshot);
  options.endpoint_file = std::move(endpoint_file);
  options.capture.folder = std::move(capture);
  options.shutdown_s = shutdown_s;
  complete_settings(options);
  if (!merge_device.empty()) options.merge_device = open_merge_device(merge_device, options);
  return std::make_unique<PySyncer>(std::move(options));
}

void stop(PySyncer& self, double shutdown_s) {
  if (!self.forked()) self.get().stop(shutdown_s);  // a child's exit handlers end up here
}

NamedWeights weights(PySyncer& self) { return named_weights(self.get().layout(), self.get().weights()); }

using Versions = std::vector<std::pair<std::uint64_t, std::uint64_t>>;  // by fragment

// And what had to be left out as damaged.
std::tuple<NamedWeights, Versions, std::vector<std::string>> read_stored_weights(const std::string& directory) {
  const GatheredRun state = read_whole_run(directory);
  if (!state.run) throw StorageError("'" + directory + "' holds no weights");
  std::vector<std::shared_ptr<const FragmentState>> fragments;
  Versions versions;
  for (const auto& saved : state.run->fragments) {
    if (!saved) throw StorageError("'" + directory + "' does not hold all fragments yet");
    fragments.push_back(saved->state);
    versions.emplace_back(saved->state->version.epoch, saved->state->version.n);
  }
  const RunModel& model = state.run->model;
  return {named_weights(model.layout, weights_by_tensor(model.layout, model.plan, fragments)), versions, state.damage};
}

}  // namespace

void bind_syncer(py::module_& m) {
  py::class_<PySyncer>(m, "Syncer")
      .def(py::init(&make_syncer), py::arg("settings"), py::arg("bind"), py::arg("insecure"), py::arg("key_file"),
           py::arg("allow_list"), py::arg("merge_threads"), py::arg("event_log"), py::arg("state_dir"),
           py::arg("endpoint_file"), py::arg("shutdown_s"), py::arg("merge_device"),
           py::arg("capture"), py::arg("from_snapshot"), py::arg("shard"))
      .def("endpoint", [](PySyncer& self) { return self.get().endpoint(); })
      .def("status_json", [](PySyncer& self) { return self.get().status_json(); }, GilFree())
      .def("stop", &stop, py::arg("shutdown_s"), GilFree())
      .def("running", [](PySyncer& self) { return self.get().running(); })
      .def("weights", &weights, GilFree());
  bind_syncer_program(m, &open_merge_device);
  m.def("read_stored_weights", &read_stored_weights, py::arg("directory"), GilFree());
}

}  // namespace diloco::bindings
