// diloco._C_light: what the command line needs without torch. That is settings, keys, codes, status, commands, stored state, downloads and
// the syncer's program.
#include <pybind11/stl.h>
#include <pybind11/stl/filesystem.h>
#include <unistd.h>

#include <atomic>
#include <cmath>
#include <csignal>
#include <filesystem>
#include <map>
#include <sstream>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "bind_control.h"
#include "bind_copies.h"
#include "bind_objects.h"
#include "bindings.h"
#include "cuda_kernels.h"
#include "diloco/base/codes.h"
#include "diloco/base/cores.h"
#include "diloco/base/version.h"
#include "diloco/client/send_metrics.h"
#include "diloco/client/status_query.h"
#include "diloco/forecast/forecast.h"
#include "diloco/rule/inner.h"
#include "diloco/rule/rule.h"
#include "diloco/storage/file_lock.h"
#include "diloco/storage/shard_folders.h"
#include "diloco/syncer/descriptors.h"
#include "diloco/syncer/memory_limit.h"
#include "diloco/transport/link_target.h"
#include "diloco/transport/transport.h"
#include "diloco/watch/notes.h"
#include "diloco/watch/run_state.h"
#include "diloco/watch/run_view.h"
#include "diloco/wire/header.h"
#include "records.h"
#include "syncer_program.h"
#include "translate_errors.h"

namespace diloco::bindings {
namespace {

std::string status(const std::string& endpoint, double timeout_s, const PyKeys& keys) {
  return query_status(endpoint, timeout_s, key_files(keys));
}

std::string order(const std::string& endpoint, const std::string& name, std::map<std::string, std::string> settings, std::string learner,
                  double within_s, std::string id, double timeout_s, const PyKeys& keys) {
  Ctl ctl{std::move(id), Order::kSet, std::move(settings), std::move(learner), within_s};
  while (order_name(ctl.order) != name) {
    if (ctl.order == kLastOrder) throw ConfigError("unknown command '" + name + "'");
    ctl.order = static_cast<Order>(static_cast<int>(ctl.order) + 1);
  }
  return give_order(endpoint, std::move(ctl), timeout_s, key_files(keys));
}

std::string deliver_metrics(const std::string& endpoint, Incarnation incarnation,
                            const std::vector<std::tuple<std::string, std::uint64_t, double>>& metrics, double timeout_s,
                            const PyKeys& keys) {
  FigureReport report;
  for (const auto& [name, tokens, value] : metrics) {
    report.metrics.push_back({name, tokens, std::isfinite(value) ? std::optional(value) : std::nullopt});
  }
  return send_metrics(endpoint, incarnation, report, timeout_s, key_files(keys));
}

std::string update_view(watch::RunView& view, const std::vector<std::pair<std::string, std::string>>& statuses_and_errors, double now) {
  std::vector<watch::ShardAnswer> answers;
  answers.reserve(statuses_and_errors.size());
  for (const auto& [status, error] : statuses_and_errors) answers.push_back({status, error});
  return view.update(answers, now);
}

py::object forecast_run(py::handle given) {
  const auto setup = from_python<forecast::RunSetup>(given);
  return to_python([&] {
    const py::gil_scoped_release release;
    return forecast::forecast(setup);
  }());
}

std::vector<std::string> public_keys_in(const std::string& text) {
  std::vector<std::string> keys;
  std::istringstream lines(text);
  for (std::string line; std::getline(lines, line);) {
    if (const std::string key = split_key_line(line).key; is_key(key)) keys.push_back(key);
  }
  return keys;
}

std::pair<std::string, std::string> key_pair_in(const std::string& text, const std::filesystem::path& path) {
  const KeyPair pair = parse_key_pair(text, path);
  return {pair.open, pair.secret};
}

auto stored(const std::filesystem::path& directory) {
  const DirectoryState state = stored_state(directory);
  return std::tuple(state.steps, state.tokens, state.ordered);
}

const char* lock(int fd, bool exclusive) {
  const LockOutcome outcome = try_lock(fd, exclusive);
  return outcome == LockOutcome::kLocked ? "locked" : outcome == LockOutcome::kHeld ? "held" : "unsupported";
}

// Only a native handler learns who has sent a signal. Like torch's own, it ends a loader's worker with status 0.
void obey_sigterm_only_from(pid_t sender) {
  static std::atomic<pid_t> obeyed;
  obeyed = sender;
  struct sigaction action{};
  action.sa_flags = SA_SIGINFO | SA_RESTART;
  action.sa_sigaction = [](int, siginfo_t* info, void*) {
    if (info->si_pid == obeyed || info->si_pid == ::getppid()) ::_exit(0);  // The worker's own forks inherit this handler.
  };
  ::sigaction(SIGTERM, &action, nullptr);
}

std::uint64_t open_files_for(std::uint64_t learners, std::uint64_t lanes) {
  return connections_for(learners, learners, lanes) + kOtherDescriptors;
}

void bind_codes(py::module_& m) {
  const auto kind = [](const CodeInfo& info) {
    return info.kind == CodeKind::kQuality ? "quality" : info.kind == CodeKind::kRoutine ? "routine" : "other";
  };
  py::class_<CodeInfo>(m, "CodeInfo")
      .def_readonly("name", &CodeInfo::name)
      .def_property_readonly("kind", kind)
      .def_readonly("meaning", &CodeInfo::meaning)
      .def_readonly("remedy", &CodeInfo::remedy);
  m.def("codes_table", [] { return std::vector(codes_table().begin(), codes_table().end()); });
}

void bind_light(py::module_& m) {
  m.doc() = "Native part of diloco that needs no torch. Use the names of the package `diloco` instead.";
  py::register_local_exception_translator(&translate_errors);

  m.attr("__version__") = kVersion;
  m.attr("PROTOCOL_VERSION") = static_cast<int>(kProtocolVersion);
  m.attr("PYBIND11_INTERNALS_VERSION") = PYBIND11_INTERNALS_VERSION;
  m.attr("ZMQ_VERSION") = zmq_version_text();
  m.attr("CUDA_KERNELS") = has_cuda_kernels();
  m.attr("MOST_METRIC_NAMES") = kMostMetricNames;
  m.attr("LONGEST_METRIC_NAME") = kLongestMetricName;
  m.attr("RECENT_METRICS") = kRecentMetrics;
  bind_settings(m);
  bind_codes(m);
  bind_control(m);
  bind_copies(m);
  bind_objects(m);
  m.def("parse_endpoints", &parse_endpoints, py::arg("list"));
  m.def("write_key_files", &write_key_files, py::arg("folder"), py::arg("name"));
  m.def("public_keys_in", &public_keys_in, py::arg("text"));
  m.def("key_pair_in", &key_pair_in, py::arg("text"), py::arg("path"));
  m.def("stored_state", &stored, py::arg("directory"), GilFree());
  m.def("try_lock", &lock, py::arg("fd"), py::arg("exclusive") = true, GilFree());
  m.def("obey_sigterm_only_from", &obey_sigterm_only_from, py::arg("sender"));
  m.def("open_files_for", &open_files_for, py::arg("learners"), py::arg("lanes"));
  m.def("memory_limit_bytes", [] { return memory_limit_bytes("/"); });
  m.def("usable_cores", &usable_cores, py::arg("root") = "/");
  m.def("link_target", &link_target, py::arg("path"));
  m.def("query_status", &status, py::arg("endpoint"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("give_order", &order, py::arg("endpoint"), py::arg("order"), py::arg("settings"), py::arg("learner"), py::arg("within_s"),
        py::arg("id"), py::arg("timeout_s"), py::arg("keys"), GilFree());
  m.def("send_metrics", &deliver_metrics, py::arg("endpoint"), py::arg("incarnation"), py::arg("metrics"), py::arg("timeout_s"),
        py::arg("keys"), GilFree());
  bind_records<forecast::FragmentLoad, forecast::SiteSetup, forecast::RunSetup, forecast::SiteOutcome, forecast::RunOutcome>(m);
  m.def("forecast", &forecast_run, py::arg("setup"));
  m.attr("EARLY_STEPS") = rule::kEarlySteps;
  m.attr("LONGEST_BETA2") = rule::kLongestBeta2;
  m.attr("ORTHOGONAL_NAMES") = rule::kOrthogonalNames;
  m.attr("NORMALISED_NAMES") = rule::kNormalisedNames;
  m.def("stride", &rule::stride, py::arg("rate"), py::arg("normalises"), py::arg("orthogonal_side"));
  m.def("group_rate", &rule::group_rate, py::arg("rate"), py::arg("room"), py::arg("excess"));
  m.def("share_of_plan", &watch::share_of_plan, py::arg("status"));
  m.def("joined_status", &watch::joined_status_text, py::arg("answers"));
  py::class_<watch::RunView>(m, "RunView").def(py::init<>()).def("update", &update_view, py::arg("answers"), py::arg("now"));
  m.def("pause_between_statuses", &watch::pause_between_statuses, py::arg("status_bytes"));
  bind_syncer_program(m, nullptr);
}

}  // namespace
}  // namespace diloco::bindings

PYBIND11_MODULE(_C_light, m) { diloco::bindings::bind_light(m); }
