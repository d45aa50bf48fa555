// diloco._C.Buffer, which has the bytes of an object that a learner serves.
#include "bind_leases.h"
#include "bindings.h"
#include "diloco/base/buffer_pool.h"

namespace diloco::bindings {

void bind_buffers(py::module_& m) {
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
}

}  // namespace diloco::bindings
