#include "bind_copies.h"

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <map>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "bindings.h"
#include "diloco/base/errors.h"
#include "diloco/storage/inherited_run.h"
#include "diloco/storage/shard_folders.h"

namespace diloco::bindings {
namespace {

// `tensor_of` takes a name.
void store_kept(const std::string& directory, const std::string& outline, const py::function& tensor_of,
                const std::vector<std::pair<std::uint64_t, std::uint64_t>>& versions, std::map<std::string, std::string> settings,
                Clock clock, std::map<std::string, std::uint64_t> trained, std::string data) {
  InheritedRun run{model_in(outline), std::move(settings), {}, clock, std::move(trained), std::move(data)};
  for (const auto& [epoch, steps] : versions) run.versions.push_back({epoch, steps});
  py::array_t<float, py::array::c_style> held;
  store_inherited(directory, run, [&](const TensorSpec& spec) {
    held = tensor_of(spec.name);
    if (std::cmp_not_equal(held.size(), spec.numel())) throw StorageError("the kept '" + spec.name + "' has another size than the run's");
    return std::span(held.data(), spec.numel());
  });
}

}  // namespace

void bind_copies(py::module_& m) {
  m.def("store_kept", &store_kept, py::arg("directory"), py::arg("outline"), py::arg("tensor_of"), py::arg("versions"), py::arg("settings"),
        py::arg("clock"), py::arg("trained"), py::arg("data"));
  m.def("chosen_settings", &chosen_settings, py::arg("settings"), py::arg("fitted"));
  m.def("stored_settings", [](const std::string& directory) { return stored_settings(directory, {}); }, py::arg("directory"));
  m.def(
      "validate_settings", [](const std::map<std::string, std::string>& given) { Settings::from_map(given).validate(); }, py::arg("given"));
}

}  // namespace diloco::bindings
