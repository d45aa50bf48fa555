// diloco._C.Learner over the learner shell and a TorchParameterStore.
#include <ATen/record_function.h>
#include <pybind11/stl.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>
#include <torch/csrc/utils/pybind.h>
#include <unistd.h>

#include <algorithm>
#include <optional>
#include <utility>

#include "bindings.h"
#include "diloco/fragment/buffers.h"
#include "diloco/learner/learner.h"
#include "diloco/storage/inherited_run.h"
#include "diloco/torch/parameter_store.h"
#include "diloco/torch/rank_group.h"
#include "diloco/torch/row_exchange.h"
#include "diloco/torch/windows.h"
#include "training_side.h"

namespace diloco::bindings {
namespace {

// Of replicas that split the work. `group` is the user's, which moves tensors on their device.
struct PySplit {
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  std::vector<RowCuts> cuts;  // by parameter
  std::shared_ptr<SharedAnchors> anchors;
  at::Tensor buffer;
};

std::shared_ptr<SharedAnchors> make_shared_anchors(const std::vector<std::pair<std::uint64_t, std::uint64_t>>& sizes, std::uint32_t rank,
                                                   std::uint32_t ranks, double timeout_s, std::string address) {
  std::vector<SharedAnchors::Tensor> tensors;
  for (const auto& [numel, first_own] : sizes) tensors.push_back({numel, first_own});
  return std::make_shared<SharedAnchors>(tensors, rank, ranks, timeout_s, std::move(address));
}

// Leaves this rank's rows to the parameters, and gives what exchanges them.
RowExchange split_rows(const PySplit& split, std::vector<NamedParameter>* parameters) {
  const Collectives group(split.group);
  std::vector<at::Tensor> tensors;
  for (NamedParameter& parameter : *parameters) {
    const RowCuts& cuts = split.cuts.at(tensors.size());
    parameter.rows = Rows{cuts.at(group.rank()), cuts.at(group.rank() + 1) - cuts.at(group.rank())};
    tensors.push_back(parameter.tensor);
  }
  return {group, std::move(tensors), split.cuts, split.buffer};
}

// One of several processes that are a learner together; the process groups are its own and on the CPU.
struct PyIsland {
  c10::intrusive_ptr<c10d::ProcessGroup> plan, replicas;  // replicas may be null
  bool any_replicas = false;
  Rank rank;
  std::uint32_t stage = 0, stages = 1;            // of a pipeline
  std::vector<std::uint32_t> order;               // this rank's parameters, in the order that all ranks share
  std::vector<std::vector<std::int64_t>> shapes;  // unsharded, in that order
  Part held;                                      // likewise
  std::optional<PySplit> split;
};

using PyBox = std::optional<std::pair<std::vector<std::int64_t>, std::vector<std::int64_t>>>;  // none: of another stage

std::unique_ptr<PyIsland> make_island(c10::intrusive_ptr<c10d::ProcessGroup> plan,
                                      std::optional<c10::intrusive_ptr<c10d::ProcessGroup>> replicas, bool any_replicas,
                                      std::uint32_t part, std::uint32_t parts, bool replica, std::uint32_t stage,
                                      std::uint32_t stages, std::vector<std::uint32_t> order,
                                      std::vector<std::vector<std::int64_t>> shapes, const std::vector<PyBox>& held,
                                      std::optional<PySplit> split) {
  auto island = std::make_unique<PyIsland>();
  island->plan = std::move(plan);
  if (replicas) island->replicas = std::move(*replicas);
  island->any_replicas = any_replicas;
  island->rank = {part, parts, replica};
  island->shapes = std::move(shapes);
  island->split = std::move(split);
  island->stage = stage;
  island->stages = stages;
  island->order = std::move(order);
  for (const PyBox& box : held) island->held.push_back(box ? Box{box->first, box->second, false} : Box{{}, {}, true});
  return island;
}

// A range per phase in torch's profiler; without one running it costs a look at a thread-local.
class ProfilerRanges final : public PhaseObserver {
 public:
  void begin(const char* name) override {
    if (!at::hasCallbacks()) return;  // nobody profiles: to find that out in the constructor costs more, after a step
    range_.emplace(at::RecordScope::USER_SCOPE);
    if (range_->isActive()) range_->before(name);
  }
  void end() override { range_.reset(); }

 private:
  std::optional<at::RecordFunction> range_;
};

class PyLearner : public HeldLearner<Learner> {
 public:
  PyLearner(const std::vector<PyParameter>& parameters, LearnerOptions options, std::uint64_t ring_bytes, bool with_kernels,
            const PyIsland* island) {
    std::vector<NamedParameter> named = named_parameters(parameters);
    options.phases = std::make_shared<ProfilerRanges>();
    options.log = into_log();
    const py::gil_scoped_release release;
    std::function<void(std::span<const TensorRows>)> exchange_rows;
    if (island != nullptr && island->split) {
      rows_ = std::make_shared<RowExchange>(split_rows(*island->split, &named));
      exchange_rows = [rows = rows_](std::span<const TensorRows> adopted) { (*rows)(adopted); };
    }
    auto store = store_ = std::make_shared<TorchParameterStore>(std::move(named), ring_bytes, with_kernels);
    if (island != nullptr) {
      Layout layout;
      for (std::size_t i = 0; i < island->order.size(); ++i) {
        layout.tensors.push_back(store->layout().tensors.at(island->order[i]));
        layout.tensors.back().shape = island->shapes.at(i);
      }
      options.island =
          IslandMember{make_rank_group(island->plan, island->replicas, island->any_replicas, island->stage, island->stages),
                       island->rank, std::move(layout), island->held, island->split ? island->split->anchors : nullptr,
                       std::move(exchange_rows)};
    }
    native_ = std::make_unique<Learner>(std::move(options), std::move(store));
  }

  void grow(const std::vector<PyParameter>& parameters) {
    std::vector<NamedParameter> named = named_parameters(parameters);
    const py::gil_scoped_release release;
    native_->grow([&] { store_->append(std::move(named)); });
  }

  void make_ring(std::uint64_t ring_bytes, std::uint32_t staging_threads, bool with_kernels) {
    store_->make_ring(ring_bytes, with_kernels);
    native_->use_ring(staging_threads);
  }

  const Layout& layout() const { return store_->layout(); }

  void reroute_rows(const c10::intrusive_ptr<c10d::ProcessGroup>& group, at::Tensor buffer) {
    if (rows_) rows_->reroute(Collectives(group), std::move(buffer));
  }

 private:
  std::shared_ptr<TorchParameterStore> store_;  // training thread
  std::shared_ptr<RowExchange> rows_;           // likewise; of replicas that split the work
};

std::unique_ptr<PyLearner> make_learner(const std::vector<PyParameter>& parameters, std::string syncer,
                                        std::string learner_id, std::string run_id,
                                        std::map<std::string, std::string> settings, double give_up_after_s,
                                        std::uint64_t staging_bytes, std::uint32_t staging_threads,
                                        std::uint64_t device_buffer_bytes, bool device_kernels, std::string ledger_dir, double linger_s,
                                        const PyKeys& keys, const PyIsland* island, FixedTensors fixed,
                                        bool launched, bool has_optimizer, std::vector<Digest> kept) {
  LearnerOptions options;
  options.kept = std::move(kept);
  if (has_optimizer) options.source = launched ? Source::kLaunchedOptimizer : Source::kOptimizer;
  else options.source = launched ? Source::kLaunchedBare : Source::kBare;
  options.fixed = std::move(fixed);
  options.syncer = std::move(syncer);
  options.learner_id = std::move(learner_id);
  options.run_id = std::move(run_id);
  options.settings = std::move(settings);
  options.give_up_after_s = give_up_after_s;
  options.staging_bytes = staging_bytes;
  options.staging_threads = staging_threads;
  options.ledger_dir = std::move(ledger_dir);
  options.linger_s = linger_s;
  options.gives_state = true;
  options.keys = key_files(keys);
  return std::make_unique<PyLearner>(parameters, std::move(options), device_buffer_bytes, device_kernels, island);
}

// `values` are dense float32 on the CPU.
void write_anchor(PyLearner& self, std::uint32_t index, const at::Tensor& values) {
  self.get().write_anchor(index, {static_cast<const float*>(values.data_ptr()), static_cast<std::size_t>(values.numel())});
}

bool join(PyLearner& self, double timeout_s, const py::object& while_waiting) {
  const auto interrupted = callback_with_gil(while_waiting);
  const py::gil_scoped_release release;
  return self.get().join(timeout_s, interrupted);
}

// Fragments adopted, parameters whose inner state must be reset, whether log lines, a cut or requests wait to be taken, tokens
// counted, how long finish() may take if this learner is to leave, and how long it waited for the training's own work on the device.
std::tuple<std::uint32_t, std::vector<std::uint32_t>, bool, std::uint64_t, double, double> boundary(
    PyLearner& self, std::uint64_t tokens, double lr, const py::object& while_waiting) {
  ProfilerRanges profiler;
  profiler.begin("diloco::boundary");
  const auto interrupted = callback_with_gil(while_waiting);
  const py::gil_scoped_release release;
  BoundaryResult result = self.get().boundary({tokens, lr}, interrupted);
  return {result.adopted, std::move(result.reset_inner_state), result.state_wanted || !self.log().empty(), result.tokens,
          result.asked_to_finish, result.step_wait_s};
}

bool finish(PyLearner& self, double within_s, const py::object& while_waiting, bool stays) {
  const auto interrupted = callback_with_gil(while_waiting);
  const py::gil_scoped_release release;
  return self.get().finish(within_s, interrupted, stays);
}

std::uint64_t tokens_under_way(PyLearner& self, const py::object& while_waiting) {
  const auto interrupted = callback_with_gil(while_waiting);
  const py::gil_scoped_release release;
  return self.get().tokens_under_way(interrupted);
}

// (colour, [(from, {to: step})] by fragment, [(parameter, fragment, step, values)]) or None. Buffers are left out and not counted.
py::object take_cut(PyLearner& self) {
  const auto recorded = self.get().take_cut();
  if (!recorded) return py::none();
  py::list fragments, tensors;
  for (const Cut::Work& work : recorded->cut.fragments) {
    std::map<std::uint64_t, std::uint64_t> steps;
    for (const Cut::Sent& sent : work.sent) steps[sent.to] = sent.step;
    fragments.append(py::make_tuple(work.from, steps));
  }
  const std::vector<TensorSpec>& specs = self.layout().tensors;
  for (const auto& one : recorded->tensors) {
    if (specs[one.index].buffer) continue;
    const auto parameter = std::ranges::count(std::span(specs).first(one.index), false, &TensorSpec::buffer);
    const py::object rows = one.rows ? py::object(py::make_tuple(one.rows->first, one.rows->count)) : py::object(py::none());
    tensors.append(py::make_tuple(parameter, one.fragment, one.step, one.values, rows));
  }
  return py::make_tuple(recorded->cut.colour, fragments, tensors);
}

py::list wanted_objects(PyLearner& self) {
  py::list out;
  for (const auto& one : self.get().wanted_objects()) out.append(py::make_tuple(one.ticket, py::bytes(one.name), one.snapshot));
  return out;
}

// Returns whether leases can be had, and the tokens and reconnects of stats(), whose dictionary takes too long to make at every step.
std::tuple<bool, std::uint64_t, std::uint64_t> standing(PyLearner& self) {
  const LearnerStats stats = self.get().stats();
  return {stats.state == "training" || (stats.state == "away" && stats.has_first_shard), stats.tokens, stats.reconnects};
}

py::dict stats_dict(PyLearner& self) {
  LearnerStats stats;
  TransportCounters counters;
  ExchangeWaits waits;
  PhaseSums phases;
  {
    const py::gil_scoped_release release;
    stats = self.get().stats();
    counters = self.get().counters();
    waits = self.get().exchange_waits();
    phases = self.get().phase_sums();
  }
  py::dict out = to_dict(stats);
  out["bytes_in"] = counters.bytes_in;
  out["bytes_out"] = counters.bytes_out;
  out["malformed_frames"] = counters.malformed;
  out["rank_exchanges"] = waits.exchanges;
  out["rank_waits"] = waits.waited;
  out["rank_waits_s"] = waits.total_s;
  out["rank_waits_longest_s"] = waits.longest_s;
  const DeviceCounts device = self.get().device_counts();
  out["device_buffer_bytes"] = device.buffer_bytes;
  out["device_waits"] = device.waits;
  out["device_backlog"] = device.backlog;
  out["device_kernel_passes"] = device.kernel_passes;
  out["device_host_passes"] = device.host_passes;
  out["stage_s"] = phases.stage_s;
  out["adopt_s"] = phases.adopt_s;
  out["hold_s"] = phases.hold_s;
  out["stage_memory_bytes"] = phases.stage_bytes;
  out["adopt_memory_bytes"] = phases.adopt_bytes;
  return out;
}

}  // namespace

void bind_learner(py::module_& m) {
  m.attr("BUFFER_INFINITY") = kBufferInfinity;
  py::class_<Windows>(m, "Windows")
      .def(py::init<std::vector<at::Tensor>, std::vector<std::vector<at::Tensor>>>(), py::arg("tensors"), py::arg("groups"))
      .def("take", &Windows::take);
  m.def("adoption_distances", &adoption_distances, py::arg("layout"), py::arg("earlier"), py::arg("before"), py::arg("after"),
        py::arg("stepped"));

  py::class_<SharedAnchors, std::shared_ptr<SharedAnchors>>(m, "SharedAnchors")
      .def(py::init(&make_shared_anchors), py::arg("tensors"), py::arg("rank"), py::arg("ranks"), py::arg("timeout_s"), py::arg("address"))
      .def("address", &SharedAnchors::address);
  py::class_<PySplit>(m, "Split")
      .def(py::init<c10::intrusive_ptr<c10d::ProcessGroup>, std::vector<RowCuts>, std::shared_ptr<SharedAnchors>, at::Tensor>(),
           py::arg("group"), py::arg("cuts"), py::arg("anchors"), py::arg("buffer"));
  py::class_<PyIsland>(m, "Island")
      .def(py::init(&make_island), py::arg("plan"), py::arg("replicas"), py::arg("any_replicas"), py::arg("part"),
           py::arg("parts"), py::arg("replica"), py::arg("stage"), py::arg("stages"), py::arg("order"), py::arg("shapes"),
           py::arg("held"), py::arg("split"));
  py::class_<PyLearner>(m, "Learner")
      .def(py::init(&make_learner), py::arg("parameters"), py::arg("syncer"), py::arg("learner_id"), py::arg("run_id"),
           py::arg("settings"), py::arg("give_up_after_s"), py::arg("staging_bytes"), py::arg("staging_threads"),
           py::arg("device_buffer_bytes"), py::arg("device_kernels"), py::arg("ledger_dir"), py::arg("linger_s"),
           py::arg("keys"), py::arg("island"), py::arg("fixed"), py::arg("launched"), py::arg("has_optimizer"), py::arg("kept"))
      .def("join", &join, py::arg("timeout_s"), py::arg("while_waiting"))
      .def("boundary", &boundary, py::arg("tokens"), py::arg("lr"), py::arg("while_waiting"))
      .def("report_optimizer",
           [](PyLearner& self, bool orthogonal, double stride, std::optional<double> momentum, double peak_stride, bool scalable,
              double rate_scale) { self.get().report_optimizer({orthogonal, stride, momentum, peak_stride, scalable, rate_scale}); },
           py::arg("orthogonal"), py::arg("stride"), py::arg("momentum"), py::arg("peak_stride"), py::arg("scalable"),
           py::arg("rate_scale"), GilFree())
      .def("inner_scale", [](PyLearner& self) { return to_tuple(self.get().inner_scale()); }, GilFree())
      .def("stop_early", [](PyLearner& self) { self.get().stop_early(); }, GilFree())
      .def("has_stopped_early", [](PyLearner& self) { return self.get().has_stopped_early(); }, GilFree())
      .def("is_fitted", [](PyLearner& self) { return self.get().is_fitted(); }, GilFree())
      .def("report_loss", [](PyLearner& self, double loss) { self.get().report_loss(loss); }, py::arg("loss"), GilFree())
      .def("begin_activity", [](PyLearner& self, std::uint8_t activity) { self.get().begin_activity(Activity{activity}); },
           py::arg("activity"), GilFree())
      .def("report_script", [](PyLearner& self, std::map<std::string, std::string> script) { self.get().report_script(std::move(script)); },
           py::arg("script"), GilFree())
      .def("report_batches", [](PyLearner& self, std::uint64_t digest) { self.get().report_batches(digest); }, py::arg("digest"), GilFree())
      .def("grow", &PyLearner::grow, py::arg("parameters"))
      .def("make_ring", &PyLearner::make_ring, py::arg("ring_bytes"), py::arg("staging_threads"), py::arg("with_kernels"), GilFree())
      .def("reroute_rows", &PyLearner::reroute_rows, py::arg("group"), py::arg("buffer"))
      .def("beyond_run", [](PyLearner& self) { return self.get().beyond_run(); })
      .def("tokens_under_way", &tokens_under_way, py::arg("while_waiting"))
      .def("finish", &finish, py::arg("within_s"), py::arg("while_waiting"), py::arg("stays"))
      .def("budget", [](PyLearner& self) { return self.get().budget(); }, GilFree())
      .def("asked_to_finish", [](PyLearner& self) { return self.get().asked_to_finish(); })
      .def("ask_ranks_to_finish", [](PyLearner& self, double within_s) { self.get().ask_ranks_to_finish(within_s); },
           py::arg("within_s"), GilFree())
      .def("close", [](PyLearner& self, double flush_s) { self.get().close(flush_s); }, py::arg("flush_s"), GilFree())
      .def("take_cut", &take_cut)
      .def("snapshot_goes_on", [](PyLearner& self, std::uint32_t colour) { return self.get().snapshot_goes_on(colour); },
           py::arg("colour"))
      .def("wanted_objects", &wanted_objects)
      .def("give_object", [](PyLearner& self, std::uint64_t ticket, BufferPtr object) { self.get().give_object(ticket, object); },
           py::arg("ticket"), py::arg("object"))
      .def("decline_object", [](PyLearner& self, std::uint64_t ticket, const std::string& why) {
        self.get().decline_object(ticket, why);
      }, py::arg("ticket"), py::arg("why"))
      .def("largest_fragment", [](PyLearner& self) { return self.get().largest_fragment(); })
      .def("stats", &stats_dict)
      .def("standing", &standing, GilFree())
      .def("learner_id", [](PyLearner& self) { return self.get().learner_id(); })
      .def("incarnation", [](PyLearner& self) { return self.get().incarnation(); })
      .def("anchor", &PyLearner::anchor, py::arg("index"), py::arg("like"), py::arg("into") = py::none(), GilFree())
      .def("write_anchor", &write_anchor, py::arg("index"), py::arg("values"), GilFree())
      .def("anchor_changes", [](PyLearner& self) { return self.get().anchor_changes(); })
      .def("refusal", [](PyLearner& self) { return self.get().refusal(); })
      .def("outline", [](PyLearner& self) { return outline_of(self.get().welcome().value()); }, GilFree())
      .def("describe", [](PyLearner& self) { return self.get().describe(); }, GilFree())
      .def("take_log", [](PyLearner& self) { return self.log().take(); });
}

}  // namespace diloco::bindings
