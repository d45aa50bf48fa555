#include "diloco/torch/buffer_rules.h"

#include <ATen/ops/where.h>

#include "diloco/fragment/buffers.h"

namespace diloco {

at::Tensor rebased_buffer(const at::Tensor& local, const at::Tensor& next, const at::Tensor& since, bool verbatim) {
  at::Tensor moved = verbatim ? next.clone() : next.add(local.sub(since)).maximum(local.minimum(next)).minimum(local.maximum(next));
  const at::Tensor stays = verbatim ? local.ne(since).any(-1, true) : next.eq(since);  // exact for a learner that is alone
  return at::where_out(moved, stays, local, moved);
}

at::Tensor merged_buffer(const at::Tensor& values, const at::Tensor& weights, const at::Tensor& previous, bool verbatim) {
  if (verbatim) {
    at::Tensor next = previous, heaviest = weights.new_zeros({});
    for (std::int64_t member = 0; member < values.size(0); ++member) {
      const at::Tensor own = values.select(0, member), weight = weights.select(0, member);
      const at::Tensor wins = weight.gt(heaviest).logical_and(own.ne(previous).any());
      next = own.where(wins, next);
      heaviest = weight.where(wins, heaviest);
    }
    return next;
  }
  const at::Tensor counted = weights.div(weights.sum()).unsqueeze(1).mul(values.abs().ne(kBufferInfinity));
  const at::Tensor total = counted.sum(0);
  return counted.mul(values).sum(0).div(total).to(at::kFloat).where(total.gt(0.0), previous);
}

}  // namespace diloco
