#include "diloco/torch/device/device_merge.h"

#include <ATen/ops/empty_like.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/zeros.h>

#include <optional>
#include <utility>

#include "diloco/torch/buffer_rules.h"
#include "diloco/torch/ops/iso_ops.h"
#include "diloco/torch/ops/ops.h"

namespace diloco {

DeviceMergePlan::DeviceMergePlan(const PayloadLayout& contribution, const PayloadLayout& image, const std::vector<bool>& use_rda,
                                 IsoPlan iso_tensors, std::string settings)
    : in(contribution), out(image), image_bytes(static_cast<std::int64_t>(image.bytes)), iso(std::move(iso_tensors)),
      outer_settings(std::move(settings)) {
  for (const bool use : use_rda) rda.push_back(use);
  for (const Segment& segment : contribution.segments) {
    if (segment.buffer) buffers.push_back(segment);
  }
}

DeviceMerge merge_on_device(const DeviceMergePlan& plan, at::TensorList payloads, const at::Tensor& weights, const DeviceState& previous) {
  DeviceMerge merged;
  merged.gradient = at::empty_like(previous.theta);
  operator_of<ops::rda_merge>("rda_merge")
      .call(payloads, weights, merged.gradient, plan.in.byte_offsets, plan.in.numels, plan.in.codecs, plan.rda, false);
  const std::vector<at::Tensor> tensors = merged.gradient.split_with_sizes(plan.in.numels);
  for (const IsoPlan::Tensor& one : plan.iso.tensors) ops::merge_isotropically(tensors[one.segment], one.stack, plan.iso.factors(one));
  const auto elements = [](const at::Tensor& dense, const Segment& segment) {
    return dense.narrow(0, static_cast<std::int64_t>(segment.element_offset), static_cast<std::int64_t>(segment.numel));
  };
  for (const Segment& buffer : plan.buffers) elements(merged.gradient, buffer).zero_();
  merged.next = {previous.theta.clone(), previous.outer.defined() ? previous.outer.clone() : at::Tensor(), previous.outer_steps + 1};
  const auto state = merged.next.outer.defined() ? std::optional<at::Tensor>(merged.next.outer) : std::nullopt;
  operator_of<ops::outer_step>("outer_step")
      .call(merged.gradient, merged.next.theta, state, plan.outer_settings, static_cast<std::int64_t>(previous.outer_steps));
  for (const Segment& buffer : plan.buffers) {
    std::vector<at::Tensor> sent;
    const auto first = static_cast<std::int64_t>(buffer.byte_offset), bytes = static_cast<std::int64_t>(buffer.numel * sizeof(float));
    for (const at::Tensor& payload : payloads) sent.push_back(payload.narrow(0, first, bytes).view(at::kFloat));
    elements(merged.next.theta, buffer).copy_(merged_buffer(at::stack(sent).neg(), weights, elements(previous.theta, buffer), buffer.verbatim));
  }
  merged.image = at::zeros({plan.image_bytes}, payloads[0].options());
  operator_of<ops::fragment_encode>("fragment_encode")
      .call(merged.next.theta, merged.image, plan.out.byte_offsets, plan.out.numels, plan.out.codecs);
  merged.finite = at::isfinite(operator_of<ops::fragment_norms>("fragment_norms")
                                   .call(merged.image, plan.out.byte_offsets, plan.out.numels, plan.out.codecs)).all();
  if (merged.next.outer.defined()) merged.finite = merged.finite.logical_and(at::isfinite(merged.next.outer).all());
  return merged;
}

}  // namespace diloco
