#include <algorithm>
#include <regex>

#include "diloco/base/merge_rules.h"
#include "diloco/merge/merge.h"

namespace diloco {
namespace {

double undiscounted(Weights kind, double tokens, double steps) {
  switch (kind) {
    case Weights::kTokensPerStep: return tokens * (tokens / steps);
    case Weights::kTokens: return tokens;
    case Weights::kEqual: return 1.0;
  }
  return 0.0;
}

bool matches(const TensorSpec& tensor, const std::regex& pattern) {
  if (std::regex_search(tensor.name, pattern)) return true;
  // A tied output head is an embedding under whichever of its names it is listed.
  return std::any_of(tensor.aliases.begin(), tensor.aliases.end(),
                     [&](const std::string& alias) { return std::regex_search(alias, pattern); });
}

// Such a matrix is a small output layer or a router under a name that no rule knows. It has few singular values to even out,
// and iso_gain makes it overshoot.
bool is_thin(const TensorSpec& tensor) {
  const MatrixStack stack = MatrixStack::of(tensor.shape);
  const std::size_t side = std::min(stack.rows, stack.columns);
  return side < 16 && std::max(stack.rows, stack.columns) >= 8 * side;
}

// The user's rules come first and those of pretrain stay behind them, or naming one more layer would give the embeddings iso_gain.
std::vector<MergeRule> rules_of(const Settings& settings) {
  std::vector<MergeRule> rules = merge_rules(settings.merge_overrides);
  if (settings.preset != Preset::kPretrain) return rules;
  Settings pretrain;
  pretrain.set("preset", "pretrain");
  if (pretrain.merge_overrides == settings.merge_overrides) return rules;
  for (MergeRule& rule : merge_rules(pretrain.merge_overrides)) rules.push_back(std::move(rule));
  return rules;
}

// By segment.
std::vector<MergeKind> merge_kinds(const Layout& layout, const PayloadLayout& payload, const Settings& settings) {
  std::vector<MergeKind> kinds;
  const std::vector<MergeRule> rules = rules_of(settings);
  for (const Segment& segment : payload.segments) {
    const TensorSpec& tensor = layout.tensors.at(segment.tensor);
    const auto rule = std::find_if(rules.begin(), rules.end(), [&](const MergeRule& r) { return matches(tensor, r.name); });
    const bool hidden = tensor.shape.size() >= 2 && !(settings.merge == MergeKind::kIso && is_thin(tensor));
    const MergeKind usual = hidden ? settings.merge : MergeKind::kMean;
    kinds.push_back(rule != rules.end() ? rule->merge : usual);
  }
  return kinds;
}

}  // namespace

double contribution_weight(Weights kind, std::uint64_t c_tokens, std::uint64_t c_steps, double discount,
                           std::uint64_t staleness) {
  if (c_steps == 0) return 0.0;
  return undiscounted(kind, static_cast<double>(c_tokens), static_cast<double>(c_steps)) /
         (1.0 + discount * static_cast<double>(staleness));
}

std::vector<bool> rda_segments(const Layout& layout, const PayloadLayout& payload, const Settings& settings) {
  std::vector<bool> use;
  for (const MergeKind kind : merge_kinds(layout, payload, settings)) use.push_back(kind == MergeKind::kRda);
  return use;
}

IsoPlan iso_plan(const Layout& layout, const PayloadLayout& payload, const Settings& settings) {
  IsoPlan plan{{}, static_cast<float>(settings.iso_gain)};
  const std::vector<MergeKind> kinds = merge_kinds(layout, payload, settings);
  for (std::size_t i = 0; i < kinds.size(); ++i) {
    if (kinds[i] == MergeKind::kIso) plan.tensors.push_back({i, MatrixStack::of(layout.tensors[payload.segments[i].tensor].shape)});
  }
  return plan;
}

std::vector<std::string> unmatched_rules(const Layout& layout, const Settings& settings) {
  std::vector<std::string> texts;
  for (const MergeRule& rule : merge_rules(settings.merge_overrides)) {
    const bool any = std::any_of(layout.tensors.begin(), layout.tensors.end(),
                                 [&](const TensorSpec& tensor) { return matches(tensor, rule.name); });
    if (!any) texts.push_back(rule.text);
  }
  return texts;
}

}  // namespace diloco
