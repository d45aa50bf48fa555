#include "diloco/core/memory_budget.h"

#include <algorithm>

#include "diloco/merge/merge.h"

namespace diloco {

LearnerBudget learner_budget(const Layout& layout, const Plan& plan, const Settings& settings,
                             std::uint64_t staging_bytes) {
  constexpr std::uint64_t kUsual = 3, kMost = 6;
  LearnerBudget out;
  out.anchors = layout.numel() * sizeof(float);
  std::uint64_t up = 0, down = 0, largest_down = 0, largest_tensor = 0;
  bool f32 = true;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const auto contribution = payload_layout(layout, plan, p, PayloadKind::kContribution, settings);
    const auto image = payload_layout(layout, plan, p, PayloadKind::kImage, settings);  // after joining all come whole
    const auto change = payload_layout(layout, plan, p, PayloadKind::kChange, settings);
    up += contribution.bytes;
    down += image.bytes;
    largest_down = std::max(largest_down, image.bytes);
    for (const auto* payload : {&contribution, settings.sends_changes() ? &change : &image}) {
      for (const auto& segment : payload->segments) {
        f32 = f32 && segment.codec == Codec::kF32;
        largest_tensor = std::max(largest_tensor, segment.numel);
      }
    }
  }
  const auto bounded = [&](std::uint64_t bytes) { return staging_bytes > 0 ? std::min(bytes, staging_bytes) : bytes; };
  out.copies = bounded(kUsual * up);
  out.copies_most = bounded(kMost * up);
  if (settings.error_feedback) {
    out.residuals = (1 + kUsual) * layout.numel() * sizeof(float);
    out.residuals_most = (1 + kMost) * layout.numel() * sizeof(float);
  }
  out.arriving = down + largest_down;
  out.wire = settings.transfer_window_bytes();
  out.scratch = f32 ? 0 : 2 * largest_tensor * sizeof(float);
  return out;
}

SyncerBudget syncer_budget(const Layout& layout, const Plan& plan, const Settings& settings, std::size_t learners) {
  SyncerBudget out;
  std::uint64_t up = 0, down = 0, largest_up = 0;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const std::uint64_t contribution = payload_layout(layout, plan, p, PayloadKind::kContribution, settings).bytes;
    const PayloadLayout image = payload_layout(layout, plan, p, PayloadKind::kImage, settings);
    const PayloadLayout change = payload_layout(layout, plan, p, PayloadKind::kChange, settings);
    const std::uint64_t state = state_bytes(outer_options(settings), image, settings.sends_changes() ? &change : nullptr);
    up += contribution;
    down += image.bytes;
    largest_up = std::max(largest_up, contribution);
    out.weights += state;
    std::uint64_t scratch = 0;
    for (const IsoPlan::Tensor& tensor : iso_plan(layout, image, settings).tensors) {
      const std::uint64_t side = std::min(tensor.stack.rows, tensor.stack.columns);
      scratch = std::max(scratch, (3 * tensor.stack.rows * tensor.stack.columns + 2 * side * side) * sizeof(float));
    }
    out.merging = std::max(out.merging, state + scratch);
  }
  const bool lockstep = settings.mode == Mode::kLockstep;
  const std::uint64_t of = lockstep ? std::max<std::uint64_t>(learners, settings.min_quorum) : settings.min_quorum;
  out.least = of * largest_up;
  out.comfortable = 2 * learners * up + settings.min_quorum * largest_up;
  if (settings.anchor == Anchor::kSyncer) out.retained = settings.staleness_limit() * down;
  return out;
}

}  // namespace diloco
