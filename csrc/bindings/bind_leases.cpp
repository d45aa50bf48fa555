#include "bind_leases.h"

#include <pybind11/stl.h>

#include <memory>
#include <string>
#include <tuple>
#include <vector>

#include "bindings.h"
#include "diloco/client/lease_line.h"

namespace diloco::bindings {
namespace {

using PyMark = std::tuple<std::uint64_t, std::uint64_t, std::uint64_t, std::string, std::string>;

void ask_for_lease(LeaseLine& self, const py::dict& given) {
  const Lease request = lease_in(given);
  const py::gil_scoped_release release;
  self.ask(request);
}

std::vector<PyMark> marks_of(const LeaseGrant& grant) {
  std::vector<PyMark> marks;
  marks.reserve(grant.marks.size());
  for (const Mark& mark : grant.marks) marks.emplace_back(mark.at, mark.epoch, mark.taken, mark.state, mark.name);
  return marks;
}

std::unique_ptr<LeaseLine> open_lease_line(const std::string& endpoint, double patience_s, const PyKeys& keys, Incarnation incarnation) {
  const py::gil_scoped_release release;
  return std::make_unique<LeaseLine>(endpoint, patience_s, key_files(keys), incarnation);
}

}  // namespace

Lease lease_in(const py::dict& given) {
  const auto take = [&]<typename T>(const char* key, T& into) {
    if (given.contains(key)) into = given[key].cast<T>();
  };
  Lease request;
  std::uint8_t kind = 0;
  std::vector<std::tuple<std::uint64_t, std::uint64_t, SpanEdges, std::vector<PyMark>>> batches;
  take("name", request.name);
  take("samples", request.dataset.samples);
  take("order", request.dataset.order);
  take("kind", kind);
  auto origin = request.dataset.origin.fields();
  if (given.contains("origin")) origin = given["origin"].cast<std::tuple<std::uint64_t, double>>();
  take("tokens", request.tokens);
  take("want", request.want);
  take("connected", request.connected);
  take("read", request.read);
  take("own", request.own);
  take("held", request.held);
  take("digests", request.digests);
  take("from", request.from);
  take("share", request.share);
  take("batches", batches);
  take("after", request.after);
  take("rewinds", request.rewinds);
  take("file", request.file);
  take("recalls", request.recalls);
  take("unit", request.unit);
  take("phase", request.phase);
  take("until", request.until);
  take("decree_version", request.decree.version);
  take("decree", request.decree.text);
  request.dataset.kind = static_cast<DatasetKind>(kind);
  for (const auto& [id, token, read, marks] : batches) {
    Batch& batch = request.batches.emplace_back(Batch{id, token, read});
    for (const auto& [at, epoch, taken, state, name] : marks) batch.marks.push_back({at, epoch, taken, state, name});
  }
  return request;
}

void bind_leases(py::module_& m) {
  m.def("digests_agree", &digests_agree, py::arg("ours"), py::arg("theirs"));
  py::class_<LeaseGrant>(m, "LeaseGrant")
      .def_readonly("refusal", &LeaseGrant::why)
      .def_readonly("granted", &LeaseGrant::granted)
      .def_readonly("read", &LeaseGrant::read)
      .def_readonly("taken", &LeaseGrant::taken)
      .def_readonly("learners", &LeaseGrant::learners)
      .def_readonly("connected", &LeaseGrant::connected)
      .def_readonly("waits", &LeaseGrant::waits)
      .def_readonly("overrules", &LeaseGrant::overrules)
      .def_readonly("lost", &LeaseGrant::lost)
      .def_property_readonly("marks", &marks_of)
      .def_property_readonly("decree", [](const LeaseGrant& grant) { return std::pair(grant.decree.version, grant.decree.text); })
      .def_readonly("known", &LeaseGrant::known)
      .def_readonly("merged", &LeaseGrant::merged)
      .def_readonly("heard", &LeaseGrant::heard)
      .def_readonly("settled", &LeaseGrant::settled)
      .def_readonly("rewinds", &LeaseGrant::rewinds)
      .def_readonly("sync_every", &LeaseGrant::sync_every)
      .def_readonly("other_data", &LeaseGrant::other_data);
  py::class_<LeaseLine>(m, "LeaseLine")
      .def(py::init(&open_lease_line), py::arg("endpoint"), py::arg("patience_s"), py::arg("keys"), py::arg("incarnation"))
      .def("ask", &ask_for_lease, py::arg("request"))
      .def("reply", &LeaseLine::reply, py::arg("wait_s"), GilFree());
}

}  // namespace diloco::bindings
