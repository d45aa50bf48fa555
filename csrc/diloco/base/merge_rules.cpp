#include "diloco/base/merge_rules.h"

#include <fmt/format.h>

#include <algorithm>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

MergeRule merge_rule(const std::string& text) {
  const std::map<std::string, MergeKind> kinds = {{"mean", MergeKind::kMean}, {"rda", MergeKind::kRda}, {"iso", MergeKind::kIso}};
  const std::size_t equals = text.rfind('=');
  const std::string kind = equals == std::string::npos ? "" : text.substr(equals + 1);
  if (equals == 0 || !kinds.contains(kind)) {
    throw ConfigError(fmt::format("merge_overrides must be rules REGEX=mean, REGEX=rda or REGEX=iso, separated by semicolons, "
                                  "got \"{}\"", text));
  }
  try {
    return {text, std::regex(text.substr(0, equals)), kinds.at(kind)};
  } catch (const std::regex_error& error) {
    throw ConfigError(fmt::format("merge_overrides must have a regular expression (ECMAScript) before \"={}\", got \"{}\": {}",
                                  kind, text.substr(0, equals), error.what()));
  }
}

}  // namespace

std::vector<MergeRule> merge_rules(const std::string& text) {
  std::vector<MergeRule> rules;
  for (std::size_t begin = 0; begin < text.size();) {
    const std::size_t end = std::min(text.find(';', begin), text.size());
    rules.push_back(merge_rule(text.substr(begin, end - begin)));
    begin = end + 1;
  }
  return rules;
}

bool merges_isotropically(const Settings& settings) {
  const auto is_iso = [](const MergeRule& rule) { return rule.merge == MergeKind::kIso; };
  return settings.merge == MergeKind::kIso || std::ranges::any_of(merge_rules(settings.merge_overrides), is_iso);
}

}  // namespace diloco
