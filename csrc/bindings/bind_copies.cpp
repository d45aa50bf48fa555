// Turns the weights that a joined site has kept into a model or a state directory.
#include <pybind11/stl.h>
#include <torch/csrc/utils/pybind.h>

#include <map>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "bindings.h"
#include "diloco/base/errors.h"
#include "diloco/client/link_probe.h"
#include "diloco/storage/inherited_run.h"
#include "named_weights.h"

namespace diloco::bindings {
namespace {

// `tensor_of` takes a name.
ValuesOf kept_values(const py::function& tensor_of) {
  return [&tensor_of, held = at::Tensor()](const TensorSpec& spec) mutable {
    held = tensor_of(spec.name).cast<at::Tensor>().contiguous();
    if (std::cmp_not_equal(held.numel(), spec.numel())) throw StorageError("the kept '" + spec.name + "' has another size than the run's");
    return std::span(held.const_data_ptr<float>(), spec.numel());
  };
}

NamedWeights kept_weights(const std::string& outline, const py::function& tensor_of) {
  const Layout layout = model_in(outline).layout;
  const ValuesOf values_of = kept_values(tensor_of);
  std::vector<std::vector<float>> tensors;
  for (const TensorSpec& spec : layout.tensors) {
    const auto values = values_of(spec);
    tensors.emplace_back(values.begin(), values.end());
  }
  return named_weights(layout, tensors);
}

void store_kept(const std::string& directory, const std::string& outline, const py::function& tensor_of,
                const std::vector<std::pair<std::uint64_t, std::uint64_t>>& versions, std::map<std::string, std::string> settings,
                Clock clock, std::map<std::string, std::uint64_t> trained) {
  InheritedRun run{model_in(outline), std::move(settings), {}, clock, std::move(trained)};
  for (const auto& [epoch, steps] : versions) run.versions.push_back({epoch, steps});
  store_inherited(directory, run, kept_values(tensor_of));
}

std::string ask_outline(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  const auto run = ask_run(endpoint, timeout_s, key_files(keys));
  if (!run) throw TransportError("the syncer at " + endpoint + " has no model yet");
  return outline_of(*run);
}

}  // namespace

void bind_copies(py::module_& m) {
  m.def("ask_outline", &ask_outline, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("kept_weights", &kept_weights, py::arg("outline"), py::arg("tensor_of"));
  m.def("store_kept", &store_kept, py::arg("directory"), py::arg("outline"), py::arg("tensor_of"), py::arg("versions"), py::arg("settings"),
        py::arg("clock"), py::arg("trained"));
  m.def("chosen_settings", &chosen_settings, py::arg("settings"), py::arg("fitted"));
}

}  // namespace diloco::bindings
