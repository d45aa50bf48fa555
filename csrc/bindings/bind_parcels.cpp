// diloco._C.Buffer and ParcelLine: the bytes of a parcel, and the connection that reads one.
#include <pybind11/stl.h>

#include "bind_leases.h"
#include "bindings.h"
#include "diloco/base/buffer_pool.h"
#include "diloco/client/collect_weights.h"

namespace diloco::bindings {
namespace {

// Python closes it at a known moment: that ends a snapshot.
struct PyLine {
  std::optional<ParcelLine> line;
  PyLine(const std::string& endpoint, double patience_s, const PyKeys& keys) {
    const py::gil_scoped_release release;
    line.emplace(endpoint, patience_s, key_files(keys));
  }
  ParcelLine& get() { return line.value(); }
};

std::optional<py::bytes> next_chunk(PyLine& self, double wait_s) {
  const auto chunk = [&] {
    const py::gil_scoped_release release;
    return self.get().next(wait_s);
  }();
  if (!chunk) return std::nullopt;
  return py::bytes(reinterpret_cast<const char*>(chunk->payload.data()), chunk->payload.size());
}

void collect(const std::vector<PyLine*>& shards, const std::string& contents, const std::string& folder, const py::function& stored) {
  const py::gil_scoped_release release;
  std::vector<ParcelLine*> lines;
  for (PyLine* shard : shards) lines.push_back(&shard->get());
  collect_weights(lines, contents, folder, [&](const MergedTable& merged) {
    const py::gil_scoped_acquire gil;
    stored(merged);
  }, check_signals);
}

}  // namespace

void bind_parcels(py::module_& m) {
  bind_leases(m);
  py::class_<Buffer, BufferPtr>(m, "Buffer", py::buffer_protocol())
      .def(py::init(&Buffer::make), py::arg("size"))
      .def("__len__", &Buffer::size)
      .def_buffer([](Buffer& self) {
        return py::buffer_info(reinterpret_cast<std::uint8_t*>(self.data()), static_cast<py::ssize_t>(self.size()));
      });
  py::class_<BufferPool>(m, "BufferPool")
      .def(py::init<std::size_t>(), py::arg("idle_bytes"))
      .def("idle_bytes", &BufferPool::idle_bytes)
      .def("make", &BufferPool::make, py::arg("size"), py::arg("room"));
  py::class_<PyLine>(m, "ParcelLine")
      .def(py::init<const std::string&, double, const PyKeys&>(), py::arg("endpoint"), py::arg("patience_s"), py::arg("keys"))
      .def("donors_for", [](PyLine& self, Incarnation recipient) { return self.get().donors_for(recipient); },
           py::arg("recipient"), GilFree())
      .def("begin_snapshot", [](PyLine& self, std::uint32_t colour) { return self.get().begin_snapshot(colour); },
           py::arg("colour") = 0, GilFree())
      .def_static("collect_weights", &collect, py::arg("shards"), py::arg("contents"), py::arg("folder"), py::arg("stored"))
      .def("ask", [](PyLine& self, Incarnation holder, std::uint16_t part, std::string name) {
        self.get().ask(holder, part, std::move(name));
      }, py::arg("holder"), py::arg("part"), py::arg("name"))
      .def("next", &next_chunk, py::arg("wait_s"))
      .def("whole", [](PyLine& self) { return self.get().whole(); })
      .def("close", [](PyLine& self) { self.line.reset(); }, GilFree());
}

}  // namespace diloco::bindings
