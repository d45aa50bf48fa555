#include "bind_copies.h"

#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <algorithm>
#include <map>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "bindings.h"
#include "diloco/base/errors.h"
#include "diloco/core/digest.h"
#include "diloco/storage/inherited_run.h"
#include "diloco/storage/shard_folders.h"

namespace diloco::bindings {
namespace {

// `tensor_of` takes a name.
ValuesOf values_from(const py::function& tensor_of) {
  return [&tensor_of, held = py::array_t<float, py::array::c_style>()](const TensorSpec& spec) mutable {
    const py::gil_scoped_acquire acquire;
    held = tensor_of(spec.name);
    if (std::cmp_not_equal(held.size(), spec.numel())) throw StorageError("the kept '" + spec.name + "' has another size than the run's");
    return std::span(held.data(), spec.numel());
  };
}

void store_kept(const std::string& directory, const std::string& outline, const py::function& tensor_of,
                const std::vector<std::pair<std::uint64_t, std::uint64_t>>& versions, std::map<std::string, std::string> settings,
                Clock clock, std::map<std::string, std::uint64_t> trained, std::string data) {
  InheritedRun run{model_in(outline), std::move(settings), {}, clock, std::move(trained), std::move(data)};
  for (const auto& [epoch, steps] : versions) run.versions.push_back({epoch, steps});
  const ValuesOf values_of = values_from(tensor_of);
  const py::gil_scoped_release release;
  store_copy(directory, run, values_of);
}

// Returns the digest that a syncer has for these weights of a fragment, if its images are in f32.
Digest kept_digest(const std::string& outline, FragmentId fragment, const py::function& tensor_of, std::uint64_t chunk_bytes) {
  const RunModel model = model_in(outline);
  const PayloadLayout layout = payload_layout(model.layout, model.plan, fragment, PayloadKind::kAnchor, Settings{});
  const ValuesOf values_of = values_from(tensor_of);
  std::vector<std::byte> bytes(layout.bytes);
  for (const Segment& segment : layout.segments) {
    const auto values = values_of(model.layout.tensors[segment.tensor]).subspan(segment.first, segment.numel);
    std::ranges::copy(std::as_bytes(values), bytes.data() + segment.byte_offset);
  }
  Image image{nullptr, chunk_bytes, {}};
  for (std::uint64_t at = 0; at < layout.bytes; at += chunk_bytes) {
    image.checksums.push_back(checksum(std::span(bytes).subspan(at, std::min(chunk_bytes, layout.bytes - at))));
  }
  return digest_of(image, layout);
}

}  // namespace

void bind_copies(py::module_& m) {
  m.def("store_copy", &store_kept, py::arg("directory"), py::arg("outline"), py::arg("tensor_of"), py::arg("versions"), py::arg("settings"),
        py::arg("clock"), py::arg("trained"), py::arg("data"));
  m.def(
      "store_lost_shard",
      [](const std::string& directory, std::uint32_t index, std::uint32_t count, const std::string& copy) {
        store_lost_shard(directory, {index, count}, copy);
      },
      py::arg("directory"), py::arg("index"), py::arg("count"), py::arg("copy"), GilFree());
  m.def("kept_digest", &kept_digest, py::arg("outline"), py::arg("fragment"), py::arg("tensor_of"), py::arg("chunk_bytes"));
  m.def("chosen_settings", &chosen_settings, py::arg("settings"), py::arg("fitted"));
  m.def("stored_settings", [](const std::string& directory) { return stored_settings(directory, {}); }, py::arg("directory"));
}

}  // namespace diloco::bindings
