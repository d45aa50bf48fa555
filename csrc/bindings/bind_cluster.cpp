// diloco._C_lab.VirtualCluster: the virtual cluster with learners of Python's own. A learner's tensors are views of the
// cluster's arrays, so the production kernels stage from and adopt into what its optimizer steps.
#include <ATen/ops/from_blob.h>
#include <pybind11/stl.h>
#include <torch/csrc/utils/pybind.h>

#include <algorithm>
#include <utility>

#include "bind_leases.h"
#include "bindings.h"
#include "diloco/base/run_settings.h"
#include "diloco/sim/cluster.h"
#include "named_weights.h"

namespace diloco::bindings {
namespace {

using sim::Cluster;
using PyTensorSpec = std::tuple<std::string, std::vector<std::int64_t>, std::string, std::vector<std::string>>;
using PyLink = std::tuple<double, double, double>;  // delay_s, and the bytes per second up and down
using PyLearnerSpec =
    std::tuple<std::string, double, double, std::uint64_t, double, double, std::vector<std::pair<double, double>>, PyLink>;
using PyMember = std::tuple<std::string, std::uint64_t, std::uint64_t, std::uint64_t, double>;

at::TensorOptions f32() { return at::TensorOptions().dtype(at::kFloat); }

// Python's callbacks are borrowed for the length of a call. Kept any longer they would close a circle of references,
// from the cluster to a model and over its tensors back to the cluster, that no collector sees.
struct Callbacks {
  py::handle begin, step;
};

class PyCluster {
 public:
  explicit PyCluster(sim::ClusterOptions options, bool with_training) {
    if (with_training) {
      options.training.begin = [this](std::size_t learner, sim::Tensors& local) { begin(learner, local); };
      options.training.step = [this](std::size_t learner, sim::Tensors&) { return step(learner); };
    }
    cluster_ = std::make_shared<Cluster>(std::move(options));
  }
  ~PyCluster() {
    const py::gil_scoped_release release;
    cluster_.reset();  // lives on while a tensor is a view of it
  }

  Cluster& get() { return *cluster_; }
  std::size_t index(std::size_t learner) const {
    const std::size_t learners = cluster_->options().learners.size();
    if (learner < learners) return learner;
    throw py::index_error("learner " + std::to_string(learner) + " of " + std::to_string(learners));
  }

  void run_until(double t, const py::object& begin, const py::object& step) {
    const Borrowed borrowed(callbacks_, begin, step);
    const py::gil_scoped_release release;
    // In slices, so that Ctrl-C is heard when nothing calls Python.
    const double slice = std::max(0.0, t - cluster_->now()) / 64.0;
    do {
      cluster_->run_until(std::min(t, cluster_->now() + slice));
      check_signals();
    } while (cluster_->now() < t && slice > 0.0);
    cluster_->run_until(t);
  }

  void start_learner(std::size_t learner, const py::object& begin) {
    const Borrowed borrowed(callbacks_, begin, py::none());
    const py::gil_scoped_release release;
    cluster_->start_learner(index(learner));
  }

  std::vector<at::Tensor> parameters(std::size_t learner) {
    std::vector<at::Tensor> out;
    if (!cluster_->learner(index(learner))) return out;
    for (std::size_t i = 0; i < layout().tensors.size(); ++i) {
      out.push_back(copy_of(cluster_->parameters(learner, i), layout().tensors[i].shape));
    }
    return out;
  }

  std::vector<at::Tensor> global_parameters() {
    std::vector<at::Tensor> out;
    const auto tensors = cluster_->global_parameters();
    for (std::size_t i = 0; i < tensors.size(); ++i) out.push_back(copy_of(tensors[i], layout().tensors[i].shape));
    return out;
  }

 private:
  class Borrowed {
   public:
    Borrowed(Callbacks& place, const py::object& begin, const py::object& step)
        : place_(place), before_(std::exchange(place, {begin, step})) {}
    Borrowed(const Borrowed&) = delete;
    Borrowed& operator=(const Borrowed&) = delete;
    ~Borrowed() { place_ = before_; }

   private:
    Callbacks& place_;
    Callbacks before_;
  };

  const Layout& layout() const { return cluster_->options().layout; }

  void begin(std::size_t learner, sim::Tensors& local) {
    const py::gil_scoped_acquire gil;
    if (!callbacks_.begin || callbacks_.begin.is_none()) return;
    std::vector<at::Tensor> views;
    for (std::size_t i = 0; i < local.size(); ++i) {
      views.push_back(at::from_blob(local[i].data(), layout().tensors[i].shape, [keep = cluster_](void*) {}, f32()));
    }
    callbacks_.begin(learner, views);
  }

  std::uint64_t step(std::size_t learner) {
    const py::gil_scoped_acquire gil;
    const py::object tokens = callbacks_.step && !callbacks_.step.is_none() ? callbacks_.step(learner) : py::none();
    return tokens.is_none() ? cluster_->options().learners[learner].tokens_per_step : tokens.cast<std::uint64_t>();
  }

  Callbacks callbacks_;
  std::shared_ptr<Cluster> cluster_;
};

std::unique_ptr<PyCluster> make_cluster(const std::map<std::string, std::string>& settings,
                                        const std::vector<PyTensorSpec>& layout,
                                        const std::vector<PyLearnerSpec>& learners, std::uint64_t seed, double delay_s,
                                        double bytes_per_s, double merge_s, std::uint64_t payload_memory_bytes,
                                        double learning_rate, bool with_training, bool keeps_state, bool framing,
                                        std::uint32_t shards, bool bf16_products) {
  sim::ClusterOptions options;
  options.settings = settings_of_run(Settings::from_map(settings));
  options.settings.validate();
  for (const auto& [name, shape, dtype, aliases] : layout) {
    options.layout.tensors.push_back({name, shape, find_dtype(dtype).value(), aliases});
  }
  check_layout(options.layout);
  for (const auto& [id, step_s, start_s, tokens, jitter, target, pauses, link] : learners) {
    options.learners.push_back({id, step_s, start_s, tokens, static_cast<float>(target), jitter, 0, {}, {}});
    options.learners.back().link = sim::Link{std::get<0>(link), 0.0, std::get<1>(link), std::get<2>(link)};
    for (const auto& [from_s, to_s] : pauses) options.learners.back().pauses.push_back({from_s, to_s});
  }
  options.seed = seed;
  options.keeps_state = keeps_state;
  options.framing = framing;
  options.shards = shards;
  options.bf16_products = bf16_products;
  options.delay_s = delay_s;
  options.bytes_per_s = bytes_per_s;
  options.merge_s = merge_s;
  options.payload_memory_bytes = payload_memory_bytes;
  options.learning_rate = learning_rate;
  return std::make_unique<PyCluster>(std::move(options), with_training);
}

// fragment, (epoch, n), at, syncer_life, reason, lost_in_life, members.
py::list merges(PyCluster& self) {
  py::list out;
  for (const sim::MergeRecord& merge : self.get().merges()) {
    std::vector<PyMember> members;
    for (const auto& m : merge.members) members.emplace_back(m.learner, m.incarnation, m.from, m.to, m.weight);
    out.append(py::make_tuple(merge.fragment, py::make_tuple(merge.version.epoch, merge.version.n), merge.at,
                              merge.syncer_life, merge.reason, merge.lost_in_life, members));
  }
  return out;
}

std::vector<std::string> records(PyCluster& self, std::size_t from) {
  const auto& all = self.get().records();
  return {all.begin() + static_cast<std::ptrdiff_t>(std::min(from, all.size())), all.end()};
}

// Of the current life; None while dead.
py::object stats(PyCluster& self, std::size_t learner) {
  const LearnerCore* core = self.get().learner(self.index(learner));
  return core ? to_dict(core->stats()) : py::object(py::none());
}

// (tensor indices, elements) of each fragment; empty while the syncer is dead or knows no layout.
std::vector<std::pair<std::vector<std::uint32_t>, std::uint64_t>> fragments(PyCluster& self) {
  std::vector<std::pair<std::vector<std::uint32_t>, std::uint64_t>> out;
  if (const SyncerCore* syncer = self.get().syncer()) {
    for (const Fragment& fragment : syncer->plan().fragments) out.emplace_back(fragment.tensors, fragment.numel);
  }
  return out;
}

}  // namespace

void bind_cluster(py::module_& m) {
  const auto on_learner = [](void (Cluster::*method)(std::size_t)) {
    return [method](PyCluster& self, std::size_t learner) { (self.get().*method)(self.index(learner)); };
  };
  const auto on_learner_switch = [](void (Cluster::*method)(std::size_t, bool)) {
    return [method](PyCluster& self, std::size_t learner, bool on) { (self.get().*method)(self.index(learner), on); };
  };
  const auto report_optimizer = [](PyCluster& self, std::size_t learner, bool orthogonal, double stride, std::optional<double> momentum,
                                   double peak_stride, bool scalable, double rate_scale) {
    self.get().report_optimizer(self.index(learner), {orthogonal, stride, momentum, peak_stride, scalable, rate_scale});
  };
  const auto inner_scale = [](PyCluster& self, std::size_t learner) {
    const LearnerCore* core = self.get().learner(self.index(learner));
    return to_tuple(core ? core->inner_scale() : InnerScale{});
  };
  py::class_<PyCluster>(m, "VirtualCluster")
      .def(py::init(&make_cluster), py::arg("settings"), py::arg("layout"), py::arg("learners"), py::arg("seed"),
           py::arg("delay_s"), py::arg("bytes_per_s"), py::arg("merge_s"), py::arg("payload_memory_bytes"),
           py::arg("learning_rate"), py::arg("with_training"), py::arg("keeps_state"), py::arg("framing"),
           py::arg("shards") = 1, py::arg("bf16_products") = false)
      .def("run_until", &PyCluster::run_until, py::arg("t"), py::arg("begin"), py::arg("step"))
      .def("now", [](PyCluster& self) { return self.get().now(); })
      .def("kill_learner", on_learner(&Cluster::kill_learner), py::arg("learner"))
      .def("start_learner", &PyCluster::start_learner, py::arg("learner"), py::arg("begin"))
      .def("freeze_learner", on_learner_switch(&Cluster::freeze_learner), py::arg("learner"), py::arg("frozen"))
      .def("partition_learner", on_learner_switch(&Cluster::partition_learner), py::arg("learner"), py::arg("cut_off"))
      .def("report_optimizer", report_optimizer, py::arg("learner"), py::arg("orthogonal"), py::arg("stride"), py::arg("momentum"),
           py::arg("peak_stride"), py::arg("scalable"), py::arg("rate_scale"))
      .def("inner_scale", inner_scale, py::arg("learner"))
      .def("lease",
           [](PyCluster& self, std::size_t learner, const py::dict& request) {
             return self.get().lease(self.index(learner), lease_in(request));
           },
           py::arg("learner"), py::arg("request"))
      .def("poison", on_learner(&Cluster::poison), py::arg("learner"))
      .def("kill_syncer", [](PyCluster& self, std::uint32_t shard) { self.get().kill_syncer(shard); }, py::arg("shard") = 0)
      .def("start_syncer", [](PyCluster& self, std::uint32_t shard) { self.get().start_syncer(shard); }, py::arg("shard") = 0)
      .def("stop_syncer", [](PyCluster& self, double s) { self.get().stop_syncer(s); }, py::arg("give_up_after_s"))
      .def("syncer_alive", [](PyCluster& self) { return self.get().syncer() != nullptr; })
      .def("learner_alive",
           [](PyCluster& self, std::size_t learner) { return self.get().learner(self.index(learner)) != nullptr; },
           py::arg("learner"))
      .def("status_json",
           [](PyCluster& self) {
             SyncerCore* syncer = self.get().syncer();
             return syncer ? syncer->status_json(self.get().now()) : std::string();
           })
      .def("merges", &merges)
      .def("records", &records, py::arg("start"))
      .def("log_lines", [](PyCluster& self) { return self.get().log_lines(); })
      .def("steps", [](PyCluster& self, std::size_t learner) { return self.get().steps(self.index(learner)); },
           py::arg("learner"))
      .def("longest_hold",
           [](PyCluster& self, std::size_t learner) { return self.get().longest_hold(self.index(learner)); },
           py::arg("learner"))
      .def("peak_payload_bytes", [](PyCluster& self) { return self.get().peak_payload_bytes(); })
      .def("merged_fraction", [](PyCluster& self, const std::string& id) { return self.get().merged_fraction(id); },
           py::arg("learner_id"))
      .def("check", [](PyCluster& self) { return self.get().check(); })
      .def("stats", &stats, py::arg("learner"))
      .def("fragments", &fragments)
      .def("parameters", &PyCluster::parameters, py::arg("learner"))
      .def("global_parameters", &PyCluster::global_parameters);
}

}  // namespace diloco::bindings
