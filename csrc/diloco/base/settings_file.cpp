// Settings from a TOML file. It has only lines `name = value`, so this reads TOML's keys, strings and numbers, and refuses the rest.
#include <fmt/format.h>

#include <algorithm>
#include <charconv>
#include <set>
#include <string>

#include "diloco/base/errors.h"
#include "diloco/base/settings_fields.h"
#include "diloco/base/text_file.h"
#include "diloco/base/typed_text.h"

namespace diloco {
namespace {

std::optional<std::uint64_t> in_base(std::string digits, int base) {
  std::erase(digits, '_');
  std::uint64_t value = 0;
  const auto [end, error] = std::from_chars(digits.data(), digits.data() + digits.size(), value, base);
  return error == std::errc() && end == digits.data() + digits.size() ? std::optional(value) : std::nullopt;
}

std::string utf8_of(std::uint64_t code) {
  const int more = code < 0x80 ? 0 : code < 0x800 ? 1 : code < 0x10000 ? 2 : 3;
  std::string bytes(1, static_cast<char>((more == 0 ? 0 : 0xFF80 >> more) | (code >> (6 * more))));
  for (int i = more - 1; i >= 0; --i) bytes += static_cast<char>(0x80 | ((code >> (6 * i)) & 0x3F));
  return bytes;
}

// The text for a setting whose value has no quotes. TOML has no 8MiB, so the verdict on a number is left to the setting.
std::string bare_value(const std::string& name, std::string typed) {
  const SettingInfo& info = detail::field(name).info;
  if (info.type != "text" && (info.type != "choice" || info.choices.front() == "false")) {
    const int base = typed.starts_with("0x") ? 16 : typed.starts_with("0o") ? 8 : typed.starts_with("0b") ? 2 : 0;
    const auto number = base == 0 ? std::nullopt : in_base(typed.substr(2), base);
    return number ? std::to_string(*number) : typed;
  }
  const auto real = parse_real(typed);  // 1.10 is not the text 1.1
  const bool is_whole = typed == std::to_string(parse_count(typed).value_or(0));
  if (typed == "true" || typed == "false" || is_whole || (real && typed == fmt::format("{}", *real))) return typed;
  for (const std::string_view curly : {"\u201c", "\u201d", "\u2018", "\u2019"}) {
    if (const std::size_t at = typed.find(curly); at != std::string::npos) typed.erase(at, curly.size());
  }
  throw ConfigError(fmt::format("{0} is text, and text needs quotes: write {0} = '{1}'", name, typed));
}

class SettingsFile {
 public:
  explicit SettingsFile(std::string_view text) : rest_(text) {}

  // Returns false at the end of the file.
  bool find_entry() {
    while (end_line() && !rest_.empty()) continue;
    return !rest_.empty();
  }
  [[nodiscard]] std::size_t bytes_left() const { return rest_.size(); }

  void apply_entry(Settings& settings) {
    if (rest_.starts_with('[')) refuse("a section; settings have no sections");
    const std::string name = at_quote() ? quoted() : std::string(take_all_of(kOfName));
    take_all_of(kBlanks);
    if (name.empty() || !take("=")) refuse(rest_.starts_with('.') ? "a dotted name; settings have no sections" : "another line");
    if (!names_.insert(name).second) throw ConfigError(fmt::format("this line redefines {}; set it only once", name));
    take_all_of(kBlanks);
    if (rest_.starts_with('[')) refuse(fmt::format("a list called {}; several rules go into one text, separated by semicolons", name));
    if (rest_.starts_with('{')) refuse(fmt::format("a section called {}; settings have no sections", name));
    if (end_line()) refuse(fmt::format("no value for {}", name));
    const std::string value = at_quote() ? quoted() : bare_value(name, std::string(trimmed(take_until("#\n"))));
    if (!end_line()) refuse("more behind the closing quote");
    settings.set(name, value);
  }

 private:
  static constexpr std::string_view kBlanks = " \t", kOfName = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-";

  [[noreturn]] static void refuse(std::string_view got) {
    throw ConfigError(fmt::format("expected `name = value` with a number or a text, got {}", got));
  }

  std::string_view take_first(std::size_t bytes) {
    const std::string_view taken = rest_.substr(0, bytes);
    rest_.remove_prefix(taken.size());
    return taken;
  }
  std::string_view take_all_of(std::string_view these) { return take_first(rest_.find_first_not_of(these)); }
  std::string_view take_until(std::string_view these) { return take_first(rest_.find_first_of(these)); }
  bool take(std::string_view text) { return rest_.starts_with(text) && !take_first(text.size()).empty(); }
  [[nodiscard]] bool at_quote() const { return rest_.starts_with('"') || rest_.starts_with('\''); }

  // Takes blanks and a comment, and returns whether the line has ended with them.
  bool end_line() {
    take_all_of(kBlanks);
    if (take("#")) take_until("\n");
    return take("\n") || rest_.empty();
  }

  std::string quoted() {
    const std::string one(take_first(1));
    const bool has_lines = take(one + one);
    const std::string closing = has_lines ? one + one + one : one;
    if (has_lines) take("\n");
    std::string text;
    while (!take(closing)) {
      if (rest_.empty() || (!has_lines && rest_.starts_with('\n'))) refuse("a text without its closing quote");
      text += one == "\"" && take("\\") ? escaped(has_lines) : std::string(take_first(1));
    }
    return has_lines ? text.append(take_all_of(one)) : text;
  }

  // What follows a backslash.
  std::string escaped(bool has_lines) {
    if (has_lines && take_all_of(" \t\n").find('\n') != std::string_view::npos) return "";
    constexpr std::string_view kLetters = "btnfr\"\\", kMeanings = "\b\t\n\f\r\"\\";
    const std::string_view letter = take_first(1);
    if (const std::size_t at = kLetters.find_first_of(letter); at != std::string_view::npos) return std::string(kMeanings.substr(at, 1));
    const auto code = in_base(std::string(take_first(letter == "u" ? 4 : letter == "U" ? 8 : 0)), 16);
    if (!code || *code > 0x10FFFF || (*code >= 0xD800 && *code < 0xE000)) {
      refuse("a backslash that TOML does not know; write a pattern in single quotes");
    }
    return utf8_of(*code);
  }

  std::string_view rest_;
  std::set<std::string> names_;
};

}  // namespace

void apply_toml_file(Settings& settings, const std::string& path) {
  const std::string text = read_document(path, "settings file", 1);
  for (SettingsFile file(text); file.find_entry();) {
    const auto begin = text.end() - static_cast<std::ptrdiff_t>(file.bytes_left());
    try {
      file.apply_entry(settings);
    } catch (const ConfigError& error) {
      throw ConfigError(fmt::format("{}:{}: {}", path, 1 + std::count(text.begin(), begin, '\n'), error.what()));
    }
  }
}

}  // namespace diloco
