// What `diloco doctor` asks the native side: a running syncer, and what a model and settings take.
#include <pybind11/stl.h>

#include "bindings.h"
#include "diloco/base/run_settings.h"
#include "diloco/syncer/memory_limit.h"
#include "diloco/core/memory_budget.h"
#include "diloco/merge/merge_job.h"
#include "diloco/client/link_probe.h"
#include "diloco/transport/allow_list.h"
#include "diloco/transport/endpoint.h"
#include "diloco/transport/link_target.h"

namespace diloco::bindings {
namespace {

using TextMap = std::map<std::string, std::string>;

Settings settings_of(const TextMap& given) {
  Settings settings = settings_of_run(Settings::from_map(given));
  settings.validate();
  return settings;
}

std::pair<LearnerBudget, SyncerBudget> memory_budget(const std::vector<PySpec>& tensors, const TextMap& given,
                                                     std::uint64_t staging_bytes, std::size_t learners) {
  const Settings settings = settings_of(given);
  const Layout layout = layout_of(tensors);
  const Plan plan = make_plan(layout, settings);
  return {learner_budget(layout, plan, settings, staging_bytes), syncer_budget(layout, plan, settings, learners)};
}

// Count, rows and columns of every tensor, or row range of one, that gets the isotropic merge.
std::vector<std::tuple<std::size_t, std::size_t, std::size_t>> iso_stacks(const std::vector<PySpec>& tensors, const TextMap& given) {
  const Settings settings = settings_of(given);
  const Layout layout = layout_of(tensors);
  const Plan plan = make_plan(layout, settings);
  std::vector<std::tuple<std::size_t, std::size_t, std::size_t>> stacks;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const IsoPlan iso = iso_plan(layout, payload_layout(layout, plan, p, PayloadKind::kContribution, settings), settings);
    for (const IsoPlan::Tensor& one : iso.tensors) stacks.emplace_back(one.stack.count, one.stack.rows, one.stack.columns);
  }
  return stacks;
}

// For each fragment: the elements of its matrices, those of its other tensors, and the operations of its merge.
std::vector<std::tuple<std::uint64_t, std::uint64_t, double>> fragment_loads(const std::vector<PySpec>& tensors, const TextMap& given) {
  const Settings settings = settings_of(given);
  const Layout layout = layout_of(tensors);
  const Plan plan = make_plan(layout, settings);
  std::vector<std::tuple<std::uint64_t, std::uint64_t, double>> loads;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const FragmentFormat format = fragment_format(layout, plan, p, settings);
    std::uint64_t of_matrices = 0;
    for (const Segment& segment : format.contribution.segments) of_matrices += segment.halved ? segment.numel : 0;
    loads.emplace_back(of_matrices, format.contribution.numel - of_matrices, merge_work(format));
  }
  return loads;
}

// Tensors of the run, or nothing if it has none yet.
std::optional<std::vector<PySpec>> run_layout(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  const auto run = ask_run(endpoint, timeout_s, key_files(keys));
  if (!run) return std::nullopt;
  return specs_of(run->layout);
}

// The shapes are those that travel, and the dtypes those of the model.
std::vector<PySpec> run_buffers(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  std::vector<PySpec> buffers;
  if (const auto run = ask_run(endpoint, timeout_s, key_files(keys))) {
    for (const TensorSpec& tensor : run->layout.tensors) {
      if (tensor.buffer) buffers.emplace_back(tensor.name, tensor.shape, tensor.buffer_dtype, tensor.aliases);
    }
  }
  return buffers;
}

// "" or what a syncer of this run would refuse the learner's model for.
std::string layout_difference(const std::vector<PySpec>& learners, const std::vector<PySpec>& runs) {
  const Layout ours = layout_of(learners);
  check_layout(ours);
  return first_difference(ours, layout_of(runs));
}

}  // namespace

void bind_doctor(py::module_& m) {
  py::class_<LinkProbe>(m, "LinkProbe")
      .def_readonly("round_trip_s", &LinkProbe::round_trip_s)
      .def_readonly("up_bytes_per_s", &LinkProbe::up_bytes_per_s)
      .def_readonly("down_bytes_per_s", &LinkProbe::down_bytes_per_s)
      .def_readonly("up_bytes", &LinkProbe::up_bytes)
      .def_readonly("down_bytes", &LinkProbe::down_bytes)
      .def_readonly("waited_s", &LinkProbe::waited_s);
  py::class_<LearnerBudget>(m, "LearnerBudget")
      .def_readonly("anchors", &LearnerBudget::anchors)
      .def_readonly("copies", &LearnerBudget::copies)
      .def_readonly("residuals", &LearnerBudget::residuals)
      .def_readonly("arriving", &LearnerBudget::arriving)
      .def("usual", &LearnerBudget::usual)
      .def("most", &LearnerBudget::most);
  py::class_<SyncerBudget>(m, "SyncerBudget")
      .def_readonly("weights", &SyncerBudget::weights)
      .def_readonly("merging", &SyncerBudget::merging)
      .def_readonly("least", &SyncerBudget::least)
      .def_readonly("comfortable", &SyncerBudget::comfortable)
      .def_readonly("retained", &SyncerBudget::retained);
  m.def("memory_budget", &memory_budget, py::arg("tensors"), py::arg("settings"), py::arg("staging_bytes"), py::arg("learners"));
  m.def(
      "memory_groups",
      [](const std::string& root) {
        py::list groups;
        for (const MemoryGroup& one : memory_groups(root)) groups.append(py::make_tuple(one.folder, one.limit_bytes, one.used_bytes));
        return groups;
      },
      py::arg("root"));
  m.def("memory_limit_bytes", &memory_limit_bytes, py::arg("root") = "/");
  m.def("allowed_keys", [](const std::string& key_file, const std::string& allow_list) {
    const auto keys = read_server_keys(link_target(key_file), link_target(allow_list));
    return keys ? AllowList(keys->allow_list).size() : 0;
  }, py::arg("key_file"), py::arg("allow_list"));
  m.def("resolve_host", [](const std::string& host) {
    std::string why;
    std::vector<std::string> addresses = resolve_host(host, &why);
    return std::make_pair(addresses, why);
  }, py::arg("host"), GilFree());
  m.def("probe_link", [](const std::string& endpoint, double timeout_s, const PyKeys& keys) {
    return probe_link(endpoint, timeout_s, key_files(keys));
  }, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("run_layout", &run_layout, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("run_buffers", &run_buffers, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("ask_protocol", [](const std::string& endpoint, double timeout_s, const PyKeys& keys) {
    const ProtocolAnswer answer = ask_protocol(endpoint, timeout_s, key_files(keys));
    return std::make_tuple(answer.protocol, answer.reject.code, answer.reject.text);
  }, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("fragment_loads", &fragment_loads, py::arg("tensors"), py::arg("settings"));
  m.def("iso_stacks", &iso_stacks, py::arg("tensors"), py::arg("settings"));
  m.def("layout_difference", &layout_difference, py::arg("learners"), py::arg("runs"));
}

}  // namespace diloco::bindings
