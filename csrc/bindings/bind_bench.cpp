// The workloads of `diloco bench`, each timed alone by Python, which makes them in turn with its own.
#include <torch/csrc/utils/pybind.h>

#include "bindings.h"
#include "diloco/merge/host_merge.h"
#include "diloco/merge/iso.h"
#include "diloco/sim/emulated_product.h"
#include "workloads.h"

namespace diloco::bindings {
namespace {

class BenchWorkloads : public Workloads {
 public:
  using Workloads::Workloads;

  void add_memory(std::uint64_t megabytes) { add(bench::memory_workloads(megabytes, parallel())); }
  void add_merge(std::uint64_t elements, std::uint64_t tensor, unsigned members, bool bf16) {
    add(bench::merge_workloads({elements, tensor, members, bf16}, parallel()));
  }
  void add_curve(std::uint64_t bytes, const std::vector<unsigned>& lanes) { add(bench::curve_workloads(bytes, lanes)); }
  void add_staging(std::uint64_t elements, std::uint64_t tensor) {
    add(bench::staging_workloads(elements, tensor, parallel()));
  }
};

// Returns what the syncer's isotropic merge makes of a mean.
at::Tensor isotropic(const at::Tensor& mean, float gain, bool bf16) {
  const at::Tensor merged = mean.clone(at::MemoryFormat::Contiguous);
  Isotropic(serially, IsoVersion::kCurrent, bf16 ? &sim::emulated_product() : nullptr).apply(merged.data_ptr<float>(), MatrixStack::of(merged.sizes().vec(), IsoVersion::kCurrent), {.gain = gain});
  return merged;
}

}  // namespace

void bind_bench(py::module_& m) {
  m.def("isotropic", &isotropic, py::arg("mean"), py::arg("gain") = 1.0F, py::arg("bf16") = false);
  m.def("has_torch_product", [] { return kernels::torch_product() != nullptr; });
  m.attr("LEAST_SIDE_FOR_TORCH") = HostMerge::kLeastSide;
  py::class_<BenchWorkloads, Workloads>(m, "BenchWorkloads")
      .def(py::init<unsigned>(), py::arg("threads"))
      .def("add_memory", &BenchWorkloads::add_memory, py::arg("megabytes"), GilFree())
      .def("add_merge", &BenchWorkloads::add_merge, py::arg("elements"), py::arg("tensor"), py::arg("members"), py::arg("bf16"), GilFree())
      .def("add_curve", &BenchWorkloads::add_curve, py::arg("bytes"), py::arg("lanes"), GilFree())
      .def("add_staging", &BenchWorkloads::add_staging, py::arg("elements"), py::arg("tensor"), GilFree());
}

}  // namespace diloco::bindings
