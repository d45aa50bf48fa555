#include "diloco/fragment/merge_kinds.h"
#include "diloco/merge/merge.h"
#include "diloco/rule/constants.h"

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

std::vector<MergeKind> kinds_by_segment(const Layout& layout, const PayloadLayout& payload, const Settings& settings,
                                        IsoVersion version = IsoVersion::kCurrent) {
  std::vector<std::uint32_t> tensors;
  for (const Segment& segment : payload.segments) tensors.push_back(segment.tensor);
  return merge_kinds(layout, tensors, settings, version);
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
  for (const MergeKind kind : kinds_by_segment(layout, payload, settings)) use.push_back(kind == MergeKind::kRda);
  return use;
}

IsoPlan iso_plan(const Layout& layout, const PayloadLayout& payload, const Settings& settings, IsoVersion version) {
  const auto gain = static_cast<float>(settings.iso_gain), floor = static_cast<float>(settings.iso_floor);
  IsoPlan plan{{}, gain, rule::kTableGainFactor * gain, floor, floor, version};
  const std::vector<MergeKind> kinds = kinds_by_segment(layout, payload, settings, version);
  for (std::size_t i = 0; i < kinds.size(); ++i) {
    const Segment& segment = payload.segments[i];
    if (kinds[i] != MergeKind::kIso) continue;
    const TensorSpec& tensor = layout.tensors[segment.tensor];
    plan.tensors.push_back({i, MatrixStack::of(block_of(tensor, segment.rows).shape, version), is_floored_table(tensor, settings)});
  }
  return plan;
}

}  // namespace diloco
