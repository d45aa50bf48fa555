// Settings: the table everything is generated from, and the checks behind keyword arguments and the environment.
#include <pybind11/stl.h>

#include "bindings.h"
#include "diloco/base/presets.h"
#include "diloco/base/run_settings.h"
#include "diloco/base/settings.h"
#include "diloco/base/text_file.h"
#include "diloco/base/typed_text.h"

namespace diloco::bindings {
namespace {

using TextMap = std::map<std::string, std::string>;

// Canonical text of the given settings. Each is checked alone: a learner names only some of a run's settings, and which
// of them fit together is known where all are, in the syncer.
TextMap check_settings(const TextMap& given) {
  const Settings settings = Settings::from_map(given);
  TextMap canonical;
  for (const auto& [name, value] : given) canonical[name] = settings.get(name);
  return canonical;
}

TextMap given_in(const Settings& settings) {
  TextMap found;
  for (const auto& name : settings.given) found[name] = settings.get(name);
  return found;
}

// Settings named by DILOCO_* variables of `environment`, by setting name.
TextMap settings_from_environment(const TextMap& environment, const std::vector<std::string>& also_allowed) {
  Settings settings;
  apply_environment(settings, environment, also_allowed);
  return given_in(settings);
}

// Settings that a TOML file gives. ConfigError with file and line.
TextMap settings_from_file(const std::string& path) {
  Settings settings;
  apply_toml_file(settings, path);
  return given_in(settings);
}

}  // namespace

void bind_settings(py::module_& m) {
  py::class_<SettingInfo>(m, "SettingInfo")
      .def_readonly("name", &SettingInfo::name)
      .def_readonly("type", &SettingInfo::type)
      .def_readonly("unit", &SettingInfo::unit)
      .def_readonly("default_value", &SettingInfo::default_value)
      .def_readonly("choices", &SettingInfo::choices)
      .def_readonly("help", &SettingInfo::help)
      .def_readonly("live", &SettingInfo::live)
      .def_readonly("range", &SettingInfo::range);
  py::class_<PresetInfo>(m, "PresetInfo")
      .def_readonly("name", &PresetInfo::name)
      .def_readonly("source", &PresetInfo::source)
      .def_readonly("reason", &PresetInfo::reason)
      .def_readonly("values", &PresetInfo::values);
  m.def("presets", [] { return presets(); });
  m.def("settings_table", [] { return settings_table(); });
  m.def("check_settings", &check_settings, py::arg("given"));
  m.def(
      "complete_settings",
      [](const SettingTexts& given) {
        const Settings settings = settings_of_run(Settings::from_map(given));
        settings.validate();
        return settings.to_map();
      },
      py::arg("given"));
  m.def("settings_from_environment", &settings_from_environment, py::arg("environment"), py::arg("also_allowed"));
  m.def("settings_from_file", &settings_from_file, py::arg("path"));
  m.def("renamed_settings", &renamed_settings, py::arg("some"));
  m.def("migrated_fitted", &migrated_fitted, py::arg("names"));
  m.def("migrated_settings", &migrated_settings, py::arg("all"));
  m.attr("DEFAULT_PRESET") = kDefaultPreset;
  m.def("parse_count", &parse_count, py::arg("text"));
  m.def(
      "read_document",
      [](const std::string& path, const std::string& kind, std::size_t most) { return py::bytes(read_document(path, kind, most)); },
      py::arg("path"), py::arg("kind"), py::arg("most_mebibytes"));
  m.def("suggest", &suggest, py::arg("wrong"), py::arg("known"));
}

}  // namespace diloco::bindings
