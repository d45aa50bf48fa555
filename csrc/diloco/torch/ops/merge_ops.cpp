#include <cmath>
#include <vector>

#include "diloco/merge/merge.h"
#include "diloco/merge/segment_merge.h"
#include "diloco/outer/outer.h"
#include "diloco/torch/ops/checks.h"
#include "diloco/torch/ops/ops.h"

namespace diloco::ops {
namespace {

// Normalised, in the payloads' order.
std::vector<double> shares(const char* op, const at::Tensor& weights) {
  const auto* raw = static_cast<const double*>(weights.data_ptr());
  double total = 0.0;
  for (std::int64_t i = 0; i < weights.numel(); ++i) {
    TORCH_CHECK_VALUE(std::isfinite(raw[i]) && raw[i] >= 0.0, op, ": expected weights >= 0, number ", i, " is ", raw[i]);
    total += raw[i];
  }
  TORCH_CHECK_VALUE(total > 0.0, op, ": expected a positive weight, all are 0");
  std::vector<double> out;
  for (std::int64_t i = 0; i < weights.numel(); ++i) out.push_back(raw[i] / total);
  return out;
}

// out (dense) <- merge of tensor i's members, for every tensor.
template <class Merge>
void merge_tensors(const char* op, at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, const SegmentTable& table,
                   const Merge& merge) {
  const std::vector<double> weight = shares(op, weights);
  const PayloadLayout layout = layout_of(table);
  std::vector<ScreenResult> screened;
  for (std::size_t m = 0; m < payloads.size(); ++m) {
    screened.push_back(screen(layout, static_cast<const std::byte*>(payloads[m].data_ptr())));
    TORCH_CHECK_VALUE(screened[m].finite, op, ": expected finite payloads, number ", m, " has infinities or NaN");
  }
  auto* values = static_cast<float*>(out.data_ptr());
  for (std::size_t i = 0; i < table.size(); ++i) {
    const Segment& segment = layout.segments[i];
    std::vector<SegmentMember> members;
    for (std::size_t m = 0; m < payloads.size(); ++m) {
      const auto* payload = static_cast<const std::byte*>(payloads[m].data_ptr()) + segment.byte_offset;
      if (weight[m] > 0.0) members.push_back({segment.codec, payload, weight[m], screened[m].norms[i]});
    }
    merge(i, members, segment.numel, values + segment.element_offset);
  }
}

}  // namespace

void mean_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
                at::IntArrayRef numels, at::IntArrayRef codecs) {
  const SegmentTable table{byte_offsets, numels, codecs};
  check_merge("mean_merge", payloads, weights, out, table, nullptr);
  merge_tensors("mean_merge", payloads, weights, out, table,
                [](std::size_t, SegmentMembers members, std::uint64_t n, float* to) { diloco::mean_merge(members, n, to); });
}

void rda_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
               at::IntArrayRef numels, at::IntArrayRef codecs, const c10::List<bool>& rda, bool /*gram*/) {
  const SegmentTable table{byte_offsets, numels, codecs};
  check_merge("rda_merge", payloads, weights, out, table, &rda);
  merge_tensors("rda_merge", payloads, weights, out, table,
                [&](std::size_t i, SegmentMembers members, std::uint64_t n, float* to) {
                  if (rda.get(i)) diloco::rda_merge(members, n, to);
                  else diloco::mean_merge(members, n, to);
                });
}

void outer_step(const at::Tensor& gradient, at::Tensor& theta, const std::optional<at::Tensor>& state,
                std::string_view settings, std::int64_t step) {
  const OuterOptions options = check_outer_step(gradient, theta, state, settings, step);
  const auto numel = static_cast<std::uint64_t>(theta.numel());
  OuterState<float> buffers{nullptr, numel};
  if (outer_state_floats(options) > 0) buffers.values = static_cast<float*>(state->data_ptr());
  auto* values = static_cast<float*>(theta.data_ptr());
  diloco::outer_step(options, static_cast<std::uint64_t>(step), static_cast<const float*>(gradient.data_ptr()), values,
                     {buffers.values, buffers.stride}, values, buffers, numel);
}

}  // namespace diloco::ops
