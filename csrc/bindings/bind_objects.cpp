#include "bind_objects.h"

#include <pybind11/native_enum.h>
#include <pybind11/numpy.h>
#include <pybind11/stl.h>
#include <pybind11/stl/filesystem.h>

#include <algorithm>
#include <memory>
#include <string_view>

#include "bindings.h"
#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/client/collect_weights.h"
#include "diloco/client/monitor_line.h"
#include "diloco/codec/exponents.h"
#include "diloco/fragment/buffers.h"
#include "diloco/storage/inherited_run.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/syncer/extra_files.h"

namespace diloco::bindings {
namespace {

Bytes bytes_in(std::string_view data) { return std::as_bytes(std::span(data)); }
py::bytes as_py_bytes(Bytes bytes) { return {reinterpret_cast<const char*>(bytes.data()), bytes.size()}; }

py::tuple described_model(const Layout& layout, const Plan& plan) {
  py::list tensors, fragments;
  for (const TensorSpec& one : layout.tensors) {
    tensors.append(py::make_tuple(one.name, one.shape, one.buffer ? one.buffer_dtype : dtype_name(one.dtype), one.aliases, one.buffer));
  }
  for (const Fragment& fragment : plan.fragments) {
    py::list blocks;
    for (const std::uint32_t index : fragment.tensors) {
      const TensorSpec& tensor = layout.tensors[index];
      blocks.append(py::make_tuple(tensor.name, first_element(tensor, fragment.rows_of(index)), numel_of(tensor, fragment.rows_of(index))));
    }
    fragments.append(py::make_tuple(fragment.shard, blocks));
  }
  return py::make_tuple(tensors, layout.fixed, fragments);
}

py::tuple outlined_model(const std::string& outline) {
  const RunModel model = model_in(outline);
  return described_model(model.layout, model.plan);
}

GatheredRun read_only(const std::string& directory, std::optional<FragmentId> fragment) {
  const py::gil_scoped_release release;
  GatheredRun state = read_whole_run(directory, [fragment](const RunModel&, FragmentId p) { return p == fragment; });
  if (!state.run) throw StorageError("'" + directory + "' holds no weights");
  return state;
}

py::tuple stored_model(const std::string& directory) {
  const auto run = read_only(directory, std::nullopt).run;
  return described_model(run->model.layout, run->model.plan);
}

// Its version, its weights in f32, and what had to be left out as damaged.
py::tuple stored_fragment(const std::string& directory, FragmentId fragment) {
  const GatheredRun state = read_only(directory, fragment);
  const auto saved = fragment < state.run->fragments.size() ? state.run->fragments[fragment] : std::nullopt;
  if (!saved) throw StorageError("'" + directory + "' does not hold all fragments yet");
  const FragmentState& held = *saved->state;
  const py::capsule owner(new BufferPtr(held.theta), [](void* kept) { delete static_cast<BufferPtr*>(kept); });
  const py::array_t<float> theta(static_cast<py::ssize_t>(held.theta->size() / sizeof(float)), held.theta->f32(), owner);
  return py::make_tuple(std::pair(held.version.epoch, held.version.n), theta, state.damage);
}

// Returns the name of the manifest that counts, and the checksums of the files that it names.
std::pair<std::string, std::map<std::string, std::uint64_t>> stored_objects(const std::filesystem::path& directory) {
  const auto state = read_state(directory, [](const RunModel&, FragmentId) { return false; });
  if (!state) throw StorageError("'" + directory.string() + "' has no manifest");
  std::map<std::string, std::uint64_t> checksums;
  for (const auto& versions : state->manifest.fragments) {
    for (const StoredFile& file : versions) checksums[file.name] = file.checksum;
  }
  return {state->before ? "manifest.before.json" : "manifest.json", checksums};
}

// Returns the model and the outline in the object `run`.
py::tuple decode_run(std::string_view object, std::uint32_t shards) {
  std::string why;
  const auto run = decode_welcome(bytes_in(object), &why);
  if (!run) throw TransportError("the syncer describes its run in a way that cannot be read: " + why);
  check_layout(run->layout);
  check_plan(run->plan, run->layout, shards);
  return py::make_tuple(described_model(run->layout, run->plan), outline_of(*run));
}

py::bytes unpack_weights(std::string_view packed, std::size_t width, std::size_t count) {
  const BufferPtr plain = unpack_exponents(bytes_in(packed), width, count);
  return plain ? as_py_bytes(plain->bytes()) : py::bytes();
}

// `pieces_of` takes a shard and a name, and yields the object's size with each of its pieces.
void store_snapshot(std::uint32_t shards, const py::function& pieces_of, const std::string& index, const std::string& folder,
                    const py::function& stored) {
  const auto read = [&](std::uint32_t shard, const std::string& name) {
    const py::gil_scoped_acquire gil;
    BufferPtr object = Buffer::make(0);
    std::size_t at = 0;
    for (const py::handle piece : pieces_of(shard, name)) {
      const auto [size, data] = piece.cast<std::pair<std::size_t, std::string>>();
      if (at == 0) object = Buffer::make(size);
      if (size != object->size() || data.size() > size - at) throw TransportError("the snapshot's '" + name + "' has changed its size");
      std::ranges::copy(bytes_in(data), object->data() + at);
      at += data.size();
    }
    return object;
  };
  const py::gil_scoped_release release;
  collect_weights(shards, read, index, folder, [&](const MergedTable& merged) {
    const py::gil_scoped_acquire gil;
    stored(merged);
  });
}

std::unique_ptr<MonitorLine> open_connection(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  const py::gil_scoped_release release;
  return std::make_unique<MonitorLine>(endpoint, monotonic_now() + timeout_s, key_files(keys));
}

void send_request(MonitorLine& line, ObjectVerb verb, std::uint64_t id, Incarnation caller, std::string name, std::uint64_t offset,
                  std::uint64_t count, std::uint64_t stamp, const std::string& dtype, std::string data) {
  line.send(request_frame({verb, id, caller, std::move(name), offset, count, stamp, dtype_of(dtype), std::move(data)}));
}

py::object receive_reply(MonitorLine& line, double wait_s) {
  const auto reply = [&] {
    const py::gil_scoped_release release;
    return line.next({MessageType::kObjectReply}, monotonic_now() + wait_s);
  }();
  if (!reply) return py::none();
  const Header& header = reply->header;
  return py::make_tuple(ObjectOutcome{header.flags}, header.transfer, header.offset, header.total,
                        std::pair(header.version.epoch, header.version.n), as_py_bytes(reply->payload));
}

}  // namespace

void bind_objects(py::module_& m) {
  m.attr("BUFFER_INFINITY") = kBufferInfinity;
  m.def("model_in", &outlined_model, py::arg("outline"));
  m.def("stored_model", &stored_model, py::arg("directory"));
  m.def("stored_fragment", &stored_fragment, py::arg("directory"), py::arg("fragment"));
  m.def("stored_objects", &stored_objects, py::arg("directory"), GilFree());
  m.def("drop_older_versions", [](const std::filesystem::path& folder) { drop_older_versions(folder); }, py::arg("directory"), GilFree());
  m.def("store_snapshot", &store_snapshot, py::arg("shards"), py::arg("pieces_of"), py::arg("index"), py::arg("folder"), py::arg("stored"));
  m.def("file_stamp", &file_stamp, py::arg("file"), GilFree());

  m.attr("PIECE_BYTES") = kObjectPieceBytes;
  m.attr("WRITTEN_PIECE_BYTES") = kWrittenPieceBytes;
  m.attr("MOST_OPEN_REQUESTS") = kMostOpenRequests;
  m.attr("TO_THE_END") = kToTheEnd;
  m.def("checksum", [](std::string_view data) { return checksum(bytes_in(data)); }, py::arg("data"));
  m.def("decode_run", &decode_run, py::arg("data"), py::arg("shards"));
  m.def("unpack_weights", &unpack_weights, py::arg("packed"), py::arg("width"), py::arg("count"));
  py::native_enum<ObjectVerb>(m, "Verb", "enum.Enum")
      .value("READ", ObjectVerb::kRead)
      .value("WRITE", ObjectVerb::kWrite)
      .value("REMOVE", ObjectVerb::kRemove)
      .value("CREDIT", ObjectVerb::kCredit)
      .value("CANCEL", ObjectVerb::kCancel)
      .finalize();
  py::native_enum<ObjectOutcome>(m, "Outcome", "enum.Enum")
      .value("DONE", ObjectOutcome::kDone)
      .value("SKIPPED", ObjectOutcome::kSkipped)
      .value("REFUSED", ObjectOutcome::kRefused)
      .value("FAILED", ObjectOutcome::kFailed)
      .finalize();
  py::class_<MonitorLine>(m, "Connection")
      .def(py::init(&open_connection), py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"))
      .def("send", &send_request, py::arg("verb"), py::arg("id"), py::arg("caller"), py::arg("name"), py::arg("offset"), py::arg("count"),
           py::arg("stamp"), py::arg("dtype"), py::arg("data"), GilFree())
      .def("receive", &receive_reply, py::arg("wait_s"));
}

}  // namespace diloco::bindings
