#include "diloco/base/merge_rules.h"

#include <fmt/format.h>

#include <algorithm>

#include "diloco/base/errors.h"
#include "diloco/base/typed_text.h"

namespace diloco {
namespace {

// The whole text must fit into a handshake, and std::regex recurses for each group.
void check_limits(std::string_view text) {
  constexpr std::size_t kMostBytes = 16384, kMostGroups = 200;
  std::size_t depth = 0, deepest = 0;
  bool in_class = false;
  for (std::size_t i = 0; i < text.size(); ++i) {
    const char c = text[i];
    if ((static_cast<unsigned char>(c) < ' ' || c == '\x7f') && c != '\n' && c != '\t') {
      throw ConfigError(fmt::format("merge_overrides must have no control characters, got 0x{:02x} at byte {}; in TOML, write a pattern "
                                    "with backslashes in single quotes", static_cast<int>(c), i));
    }
    if (c == '\\') ++i;
    if (c == '[' || c == ']') in_class = c == '[';
    if (c == '(' && !in_class) deepest = std::max(deepest, ++depth);
    if (c == ')' && !in_class && depth > 0) --depth;
  }
  if (text.size() <= kMostBytes && deepest <= kMostGroups) return;
  throw ConfigError(fmt::format("merge_overrides must have at most {} bytes and {} nested groups, got {} and {}; "
                                "use shorter patterns", kMostBytes, kMostGroups, text.size(), deepest));
}

MergeRule merge_rule(const std::string& text) {
  const std::map<std::string, MergeKind> kinds = {{"mean", MergeKind::kMean}, {"rda", MergeKind::kRda}, {"iso", MergeKind::kIso}};
  const std::size_t equals = text.rfind('=');
  const std::string kind = equals == std::string::npos ? "" : lower_case(trimmed(text.substr(equals + 1)));
  if (equals == 0 || !kinds.contains(kind)) {
    throw ConfigError(fmt::format("merge_overrides must be rules REGEX=mean, REGEX=rda or REGEX=iso, separated by semicolons, "
                                  "got \"{}\"", text));
  }
  const std::string pattern(trimmed(text.substr(0, equals)));
  try {
    return {text, std::regex(pattern), kinds.at(kind)};
  } catch (const std::regex_error& error) {
    throw ConfigError(fmt::format("merge_overrides must have a regular expression (ECMAScript) before \"={}\", got \"{}\": {}{}",
                                  kind, pattern, error.what(), pattern.starts_with('*') ? " (write .* for any text)" : ""));
  }
}

}  // namespace

std::vector<MergeRule> merge_rules(const std::string& text) {
  check_limits(text);
  std::vector<MergeRule> rules;
  for (std::size_t begin = 0; begin < text.size();) {
    const std::size_t end = std::min(text.find(';', begin), text.size());
    const std::string rule(trimmed(text.substr(begin, end - begin)));
    if (!rule.empty()) rules.push_back(merge_rule(rule));
    begin = end + 1;
  }
  return rules;
}

bool merges_isotropically(const Settings& settings) {
  const auto is_iso = [](const MergeRule& rule) { return rule.merge == MergeKind::kIso; };
  return settings.merge == MergeKind::kIso || std::ranges::any_of(merge_rules(settings.merge_overrides), is_iso);
}

}  // namespace diloco
