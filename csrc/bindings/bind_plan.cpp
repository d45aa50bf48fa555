// What `diloco.explain` shows: the plan of a layout, without any learner or syncer.
#include <pybind11/stl.h>

#include "bindings.h"
#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"
#include "diloco/fragment/explain.h"

namespace diloco::bindings {
namespace {

// The explanation and its text.
std::pair<PlanExplained, std::string> explain_plan(const std::vector<PySpec>& tensors,
                                                   const std::map<std::string, std::string>& given) {
  const Settings settings = settings_of_run(Settings::from_map(given));
  const Layout layout = layout_of(tensors);
  PlanExplained plan = explain(layout, settings);
  std::string text = to_text(plan, settings);
  return {std::move(plan), std::move(text)};
}

}  // namespace

Layout layout_of(const std::vector<PySpec>& tensors) {
  Layout layout;
  for (const auto& [name, shape, dtype, aliases] : tensors) {
    const auto known = find_dtype(dtype);
    if (!known) throw ConfigError("parameter '" + name + "': expected float32, bfloat16, float16 or float64, got " + dtype);
    layout.tensors.push_back({name, shape, *known, aliases});
  }
  return layout;
}

std::vector<PySpec> specs_of(const Layout& layout) {
  std::vector<PySpec> specs;
  for (const auto& tensor : layout.tensors) {
    if (!tensor.buffer) specs.emplace_back(tensor.name, tensor.shape, dtype_name(tensor.dtype), tensor.aliases);
  }
  return specs;
}

void bind_plan(py::module_& m) {
  py::class_<FragmentExplained>(m, "FragmentExplained")
      .def_readonly("fragment", &FragmentExplained::fragment)
      .def_readonly("tensors", &FragmentExplained::tensors)
      .def_property_readonly("rows", [](const FragmentExplained& self) {
        std::map<std::string, std::pair<std::int64_t, std::int64_t>> ranges;
        for (const auto& [name, rows] : self.rows) ranges[name] = {rows.first, rows.end()};
        return ranges;
      })
      .def_readonly("numel", &FragmentExplained::numel)
      .def_readonly("up_bytes", &FragmentExplained::up_bytes)
      .def_readonly("down_bytes", &FragmentExplained::down_bytes)
      .def_readonly("due", &FragmentExplained::due);
  py::class_<PlanExplained>(m, "PlanExplained")
      .def_readonly("fragments", &PlanExplained::fragments)
      .def_readonly("numel", &PlanExplained::numel)
      .def_readonly("peak_up_bytes", &PlanExplained::peak_up_bytes)
      .def_readonly("ideal_peak_up_bytes", &PlanExplained::ideal_peak_up_bytes)
      .def_readonly("oversized", &PlanExplained::oversized);
  m.def("explain_plan", &explain_plan, py::arg("tensors"), py::arg("settings"));
}

}  // namespace diloco::bindings
