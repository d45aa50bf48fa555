#include "diloco/fragment/merge_kinds.h"

#include <algorithm>
#include <functional>
#include <numeric>
#include <regex>

#include "diloco/base/merge_rules.h"
#include "diloco/rule/constants.h"

namespace diloco {
namespace {

constexpr std::int64_t kLongestKernel = 15;
constexpr std::int64_t kLongestPatch = 64;  // A patch embedding or a depthwise convolution has a kernel that is long on both sides.

bool is_stack(std::span<const std::int64_t> shape, IsoVersion version) {
  if (shape.size() < 3) return false;
  if (shape.size() == 3) return shape[2] > kLongestKernel || version < IsoVersion::kMasked;
  const auto [shorter, longer] = std::ranges::minmax(shape.last(2));
  return shorter > kLongestKernel && longer > kLongestPatch && version >= IsoVersion::kDeepStacks;
}

bool matches(const TensorSpec& tensor, const std::regex& pattern) {
  if (std::regex_search(tensor.name, pattern)) return true;
  // A tied output head is an embedding under whichever of its names it is listed.
  return std::any_of(tensor.aliases.begin(), tensor.aliases.end(),
                     [&](const std::string& alias) { return std::regex_search(alias, pattern); });
}

// Such a matrix is a small output layer or a router under a name that no rule knows. It has few singular values to even out,
// and iso_gain makes it overshoot.
bool is_thin(const TensorSpec& tensor, IsoVersion version) {
  const MatrixStack stack = MatrixStack::of(tensor.shape, version);
  const std::size_t side = std::min(stack.rows, stack.columns);
  return side < rule::kThinSide && std::max(stack.rows, stack.columns) >= rule::kThinRatio * side;
}

bool is_table(const TensorSpec& tensor) {
  static const std::regex names(rule::kTableNames);
  return matches(tensor, names);
}

MergeKind without_rule(const TensorSpec& tensor, const Settings& settings, IsoVersion version) {
  const bool isotropic = settings.merge == MergeKind::kIso;
  if (tensor.shape.size() < 2 || (isotropic && is_thin(tensor, version))) return MergeKind::kMean;
  if (!settings.has_auto_preset() || !is_table(tensor)) return settings.merge;
  return isotropic && is_floored_table(tensor, settings) ? MergeKind::kIso : MergeKind::kMean;
}

// The user's rules come first and those of the preset stay behind them, or naming one more layer would give the routers iso_gain.
std::vector<MergeRule> rules_of(const Settings& settings) {
  std::vector<MergeRule> rules = merge_rules(settings.merge_overrides);
  if (!settings.has_auto_preset()) return rules;
  const std::string of_preset = Settings::from_map({{"preset", "auto"}}).merge_overrides;
  if (of_preset == settings.merge_overrides) return rules;
  for (MergeRule& rule : merge_rules(of_preset)) rules.push_back(std::move(rule));
  return rules;
}

}  // namespace

MatrixStack MatrixStack::of(std::span<const std::int64_t> shape, IsoVersion version) {
  const auto size = [&](std::size_t from, std::size_t to) {
    const auto some = shape.subspan(from, to - from);
    return static_cast<std::size_t>(std::accumulate(some.begin(), some.end(), std::int64_t{1}, std::multiplies<>()));
  };
  const std::size_t end = shape.size();
  if (end < 2) return {1, 1, size(0, end)};
  if (is_stack(shape, version)) return {size(0, end - 2), size(end - 2, end - 1), size(end - 1, end)};
  return {1, size(0, 1), size(1, end)};
}

bool is_floored_table(const TensorSpec& tensor, const Settings& settings) {
  return settings.iso_floor > 0.0 && tensor.shape.size() == 2 && tensor.shape[0] >= rule::kLeastVocabulary && is_table(tensor);
}

std::vector<MergeKind> merge_kinds(const Layout& layout, std::span<const std::uint32_t> tensors, const Settings& settings,
                                   IsoVersion version) {
  std::vector<MergeKind> kinds;
  const std::vector<MergeRule> rules = rules_of(settings);
  for (const std::uint32_t index : tensors) {
    const TensorSpec& tensor = layout.tensors.at(index);
    const auto rule = std::find_if(rules.begin(), rules.end(), [&](const MergeRule& r) { return matches(tensor, r.name); });
    const MergeKind chosen = rule != rules.end() ? rule->merge : without_rule(tensor, settings, version);
    kinds.push_back(tensor.buffer ? MergeKind::kMean : chosen);
  }
  return kinds;
}

std::vector<std::string> unmatched_rules(const Layout& layout, const Settings& settings) {
  std::vector<std::string> texts;
  for (const MergeRule& rule : merge_rules(settings.merge_overrides)) {
    const bool any =
        std::any_of(layout.tensors.begin(), layout.tensors.end(), [&](const TensorSpec& tensor) { return matches(tensor, rule.name); });
    if (!any) texts.push_back(rule.text);
  }
  return texts;
}

}  // namespace diloco
