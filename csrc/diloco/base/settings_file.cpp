// Settings from a TOML file.
#include <fmt/format.h>
#include <fmt/ranges.h>
#include <toml++/toml.h>

#include <map>
#include <sstream>
#include <string>
#include <vector>

#include "diloco/base/errors.h"
#include "diloco/base/settings_fields.h"
#include "diloco/base/text_file.h"
#include "diloco/base/typed_text.h"

namespace diloco {
namespace {

// A line `name = value` whose value has no quotes. The name is empty for every other line.
struct BareLine {
  std::string name, value;
};

BareLine bare_line(std::string_view line) {
  line = line.substr(0, line.find('#'));
  const std::size_t equals = line.find('=');
  if (equals == std::string_view::npos || line.find_first_of("\"'") != std::string_view::npos) return {};
  const BareLine bare{std::string(trimmed(line.substr(0, equals))), std::string(trimmed(line.substr(equals + 1)))};
  return bare.value.empty() || bare.value.starts_with('[') || bare.value.starts_with('{') ? BareLine{} : bare;
}

bool takes_text(const SettingInfo& info) { return info.type == "text" || (info.type == "choice" && info.choices.front() != "false"); }

[[noreturn]] void refuse_bare(BareLine bare) {
  for (const std::string_view curly : {"\u201c", "\u201d", "\u2018", "\u2019"}) {
    if (const std::size_t at = bare.value.find(curly); at != std::string::npos) bare.value.erase(at, curly.size());
  }
  throw ConfigError(fmt::format("{0} is text, and text needs quotes: write {0} = '{1}'", bare.name, bare.value));
}

class SettingsFile {
 public:
  explicit SettingsFile(const std::string& path) : path_(path) {
    std::istringstream text(read_document(path, "settings file", 1));
    for (std::string line; std::getline(text, line);) lines_.push_back(line);
  }

  void apply(Settings& settings) {
    const toml::table table = parse();
    // The table is sorted by name, and the error must be that of the first wrong line.
    std::multimap<std::size_t, std::string> names;
    for (const auto& [key, node] : table) names.emplace(key.source().begin.line, key.str());
    for (const auto& entry : names) {
      at_line(entry.first, [&] { settings.set(entry.second, text_of(*table.get(entry.second), entry.second, entry.first)); });
    }
  }

 private:
  template <typename Action>
  void at_line(std::size_t line, const Action& action) const {
    try {
      action();
    } catch (const ConfigError& error) {
      throw ConfigError(fmt::format("{}:{}: {}", path_, line, error.what()));
    }
  }

  [[nodiscard]] BareLine bare_at(std::size_t line) const { return line - 1 < lines_.size() ? bare_line(lines_[line - 1]) : BareLine{}; }

  // TOML has no 8MiB. A number that it refuses is put in quotes, which leaves the verdict to the setting.
  toml::table parse() {
    while (true) {
      try {
        return toml::parse(fmt::format("{}\n", fmt::join(lines_, "\n")), path_);
      } catch (const toml::parse_error& error) {
        const std::size_t line = error.source().begin.line;
        at_line(line, [&] {
          const BareLine bare = bare_at(line);
          const bool repeated = error.description().find("redefine") != std::string_view::npos;
          if (bare.name.empty() || repeated) throw ConfigError(std::string(error.description()));
          if (takes_text(detail::field(bare.name).info)) refuse_bare(bare);
          lines_[line - 1] = fmt::format("{} = '{}'", bare.name, bare.value);
        });
      }
    }
  }

  [[nodiscard]] std::string text_of(const toml::node& node, const std::string& name, std::size_t line) const {
    if (const auto* text = node.as_string()) return text->get();
    if (node.is_table() || node.is_array()) {
      throw ConfigError(
          fmt::format("expected `name = value` with a number or a text, got a {} called {}; {}", node.is_table() ? "section" : "list", name,
                      node.is_table() ? "settings have no sections" : "several rules go into one text, separated by semicolons"));
    }
    std::string value;
    if (const auto* integer = node.as_integer()) value = fmt::format("{}", integer->get());
    if (const auto* number = node.as_floating_point()) value = fmt::format("{}", number->get());
    if (const auto* boolean = node.as_boolean()) value = boolean->get() ? "true" : "false";
    const std::string typed = std::string(trimmed(typed_value(line)));
    const SettingInfo& info = detail::field(name).info;
    if (info.type == "text" && value != typed) refuse_bare({name, typed});  // 1.10 is not the text 1.1
    return value.empty() || (info.type == "integer" && node.is_floating_point()) ? typed : value;
  }

  [[nodiscard]] std::string_view typed_value(std::size_t line) const {
    const std::string_view rest = std::string_view(lines_.at(line - 1)).substr(lines_.at(line - 1).find('=') + 1);
    return rest.substr(0, rest.find('#'));
  }

  std::string path_;
  std::vector<std::string> lines_;
};

}  // namespace

void apply_toml_file(Settings& settings, const std::string& path) { SettingsFile(path).apply(settings); }

}  // namespace diloco
