// Settings from the environment.
#include <fmt/format.h>

#include <algorithm>
#include <cctype>

#include "diloco/base/errors.h"
#include "diloco/base/settings_fields.h"
#include "diloco/base/typed_text.h"

namespace diloco {
namespace {

const std::string kPrefix = "DILOCO_";
// Read by setup.py and by the test suites; they may be in the environment of a program started there.
const std::vector<std::string> kDevelopment = {"DILOCO_BUILD_DIR", "DILOCO_SOAK"};

// Kubernetes gives every pod such variables for each service of its namespace, for example one named diloco-syncer.
bool describes_a_service(const std::string& variable, const std::string& value) {
  if (variable.ends_with("_SERVICE_HOST") || variable.find("_SERVICE_PORT") != std::string::npos) return true;
  if (variable.ends_with("_PORT") && value.find("://") != std::string::npos) return true;
  const auto port = variable.rfind("_PORT_");  // NAME_PORT_29400_TCP, and that with _ADDR, _PORT or _PROTO
  return port != std::string::npos && variable.find_first_of("0123456789", port) == port + 6;
}

std::string variable_name(const std::string& setting) {
  std::string out = kPrefix;
  for (const char c : setting) out += static_cast<char>(std::toupper(static_cast<unsigned char>(c)));
  return out;
}

// The prefix is left out of the comparison: common to all names, it would make any two of them look alike.
std::string advice(const std::string& variable, const std::vector<std::string>& others) {
  std::vector<std::string> known = detail::field_names();
  for (const auto& name : others) known.push_back(name.starts_with(kPrefix) ? name.substr(kPrefix.size()) : name);
  const std::string near = suggest(variable.substr(kPrefix.size()), known);
  return near.empty() ? "unset it" : "did you mean " + variable_name(near) + "?";
}

}  // namespace

void apply_environment(Settings& settings, const std::map<std::string, std::string>& environment,
                       const std::vector<std::string>& also_allowed) {
  std::map<std::string, std::string> setting_of;  // variable -> setting
  for (const auto& name : detail::field_names()) setting_of[variable_name(name)] = name;
  std::vector<std::string> others = also_allowed;
  others.insert(others.end(), kDevelopment.begin(), kDevelopment.end());

  for (const auto& [variable, typed] : environment) {
    const std::string value(trimmed(typed));
    if (!variable.starts_with(kPrefix) || value.empty()) continue;
    const auto found = setting_of.find(variable);
    if (found != setting_of.end()) {
      try {
        settings.set(found->second, value);
      } catch (const ConfigError& error) {
        throw ConfigError(fmt::format("environment variable {}: {}", variable, error.what()));
      }
    } else if (std::find(others.begin(), others.end(), variable) == others.end() && !describes_a_service(variable, value)) {
      throw ConfigError(fmt::format("environment variable {} is not a setting; {}", variable,
                                    advice(variable, others)));
    }
  }
}

}  // namespace diloco
