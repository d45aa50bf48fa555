#include "bind_fetch.h"

#include <pybind11/stl.h>

#include <memory>
#include <string_view>

#include "bindings.h"
#include "diloco/base/checksum.h"
#include "diloco/client/fetch_line.h"
#include "diloco/fragment/buffers.h"
#include "diloco/storage/inherited_run.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/syncer/supplement_folder.h"

namespace diloco::bindings {
namespace {

std::unique_ptr<FetchLine> open_fetch(const std::string& endpoint, std::uint32_t shards, double timeout_s, const PyKeys& keys) {
  const py::gil_scoped_release release;
  auto line = std::make_unique<FetchLine>(endpoint, timeout_s, key_files(keys));
  check_layout(line->run().layout);
  check_plan(line->run().plan, line->run().layout, shards);
  return line;
}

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
  return py::make_tuple(std::pair(held.version.epoch, held.version.n),
                        py::bytes(reinterpret_cast<const char*>(held.theta->data()), held.theta->size()), state.damage);
}

void ask_piece(FetchLine& line, FragmentId fragment, std::uint64_t first, std::uint64_t count, const std::string& dtype,
               std::string_view held) {
  line.ask({held.empty() ? FetchKind::kPiece : FetchKind::kHeld, fragment, first, count, dtype_of(dtype),
            held.empty() ? 0 : checksum(std::as_bytes(std::span(held)))});
}

py::tuple take_piece(FetchLine& line) {
  const InFrame reply = [&] {
    const py::gil_scoped_release release;
    return line.take();
  }();
  return py::make_tuple(std::pair(reply.header.version.epoch, reply.header.version.n),
                        py::bytes(reinterpret_cast<const char*>(reply.payload.data()), reply.payload.size()));
}

std::unique_ptr<MonitorLine> open_supplements(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  const py::gil_scoped_release release;
  return std::make_unique<MonitorLine>(endpoint, monotonic_now() + timeout_s, key_files(keys));
}

void ask_supplement(MonitorLine& line, std::uint8_t verb, Incarnation learner, std::uint64_t stamp, std::uint64_t offset,
                    std::uint64_t total, std::string body) {
  line.send({.type = MessageType::kSupplement, .flags = verb, .incarnation = learner, .transfer = stamp, .offset = offset, .total = total},
            std::move(body));
}

// The outcome, the offset and the body, or None if the reply is not here yet.
py::object take_supplement(MonitorLine& line, double wait_s) {
  const auto reply = [&] {
    const py::gil_scoped_release release;
    return line.next({MessageType::kSupplement}, monotonic_now() + wait_s);
  }();
  if (!reply) return py::none();
  return py::make_tuple(reply->header.flags, reply->header.offset,
                        py::bytes(reinterpret_cast<const char*>(reply->payload.data()), reply->payload.size()));
}

std::uint64_t stamp_of_file(const std::string& file) {
  const py::gil_scoped_release release;
  return supplement_stamp(file);
}

}  // namespace

void bind_fetch(py::module_& m) {
  m.attr("FETCH_PIECE_ELEMENTS") = kFetchPieceElements;
  m.attr("FETCH_OPEN_PIECES") = kFetchOpenPieces;
  m.attr("BUFFER_INFINITY") = kBufferInfinity;
  m.def("model_in", &outlined_model, py::arg("outline"));
  m.def("stored_model", &stored_model, py::arg("directory"));
  m.def("stored_fragment", &stored_fragment, py::arg("directory"), py::arg("fragment"));
  py::class_<FetchLine>(m, "FetchLine")
      .def(py::init(&open_fetch), py::arg("endpoint"), py::arg("shards"), py::arg("timeout_s"), py::arg("keys"))
      .def("model", [](const FetchLine& line) { return described_model(line.run().layout, line.run().plan); })
      .def("outline", [](const FetchLine& line) { return outline_of(line.run()); })
      .def("ask", &ask_piece, py::arg("fragment"), py::arg("first"), py::arg("count"), py::arg("dtype"), py::arg("held"))
      .def("take", &take_piece);
  m.attr("SUPPLEMENT_PIECE_BYTES") = kSupplementPieceBytes;
  m.def("supplement_stamp", &stamp_of_file, py::arg("file"));
  py::class_<MonitorLine>(m, "SupplementLine")
      .def(py::init(&open_supplements), py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"))
      .def("ask", &ask_supplement, py::arg("verb"), py::arg("learner"), py::arg("stamp"), py::arg("offset"), py::arg("total"),
           py::arg("body"))
      .def("take", &take_supplement, py::arg("wait_s"));
}

}  // namespace diloco::bindings
