#include "diloco/torch/ops/device_ops.h"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/empty.h>

#include <vector>

#include "diloco/codec/quantiser.h"
#include "diloco/fragment/plan.h"
#include "diloco/kernels/cuda/passes.h"
#include "diloco/outer/outer_factors.h"
#include "diloco/torch/ops/checks.h"
#include "diloco/torch/tensor_access.h"

namespace diloco::device_ops {
namespace {

namespace cuda = kernels::cuda;

bool kernels_can_use(const at::Tensor& tensor) {
  return (tensor.scalar_type() == at::kFloat || tensor.scalar_type() == at::kBFloat16) && tensor.is_contiguous() && !tensor.is_neg();
}

// What a kernel reads and writes for a parameter: itself, or a dense f32 copy (other types and strides: a copy there and back).
at::Tensor usable(const at::Tensor& param) {
  if (kernels_can_use(param)) return param;
  return param.to(at::kFloat, /*non_blocking=*/false, /*copy=*/true, at::MemoryFormat::Contiguous);
}

bool is_bf16(const at::Tensor& tensor) { return tensor.scalar_type() == at::kBFloat16; }
cuda::In in_of(const at::Tensor& tensor) { return {static_cast<const std::byte*>(tensor.data_ptr()), is_bf16(tensor)}; }
cuda::Out out_of(const at::Tensor& tensor) { return {static_cast<std::byte*>(tensor.data_ptr()), is_bf16(tensor)}; }
float* f32(const at::Tensor& tensor) { return static_cast<float*>(tensor.data_ptr()); }

at::Tensor bytes_on(const at::Device& device, std::uint64_t bytes) {
  return at::empty({static_cast<std::int64_t>(bytes)}, at::TensorOptions().dtype(at::kByte).device(device));
}

// Payloads as the merge kernels read them: as they came if every element has bytes of its own, else decoded to f32.
struct Readable {
  Readable(Launcher& launcher, at::TensorList given, const ops::SegmentTable& table, const c10::List<bool>* rda) {
    const PayloadLayout layout = ops::layout_of(table);
    bool in_place = true;
    for (const Segment& segment : layout.segments) in_place = in_place && by_element(segment.codec);
    for (const at::Tensor& payload : given) {
      kept.push_back(in_place ? payload : bytes_on(payload.device(), layout.numel * sizeof(float)));
      payloads.push_back(static_cast<const std::byte*>(kept.back().data_ptr()));
      if (!in_place) decode(launcher, layout, payload, static_cast<float*>(kept.back().data_ptr()));
    }
    for (std::size_t i = 0; i < layout.segments.size(); ++i) {
      const Segment& segment = layout.segments[i];
      rows.push_back({segment.numel, in_place ? segment.byte_offset : segment.element_offset * sizeof(float), segment.element_offset,
                      in_place && segment.codec == Codec::kBf16, rda && rda->get(i)});
    }
  }

  static void decode(Launcher& launcher, const PayloadLayout& layout, const at::Tensor& payload, float* dense) {
    std::vector<cuda::ConvertRow> plain;
    std::vector<cuda::DequantiseRow> quantised;
    const auto* bytes = static_cast<const std::byte*>(payload.data_ptr());
    for (const Segment& segment : layout.segments) {
      const std::byte* const from = bytes + segment.byte_offset;
      float* const to = dense + segment.element_offset;
      if (by_element(segment.codec)) plain.push_back({segment.numel, {from, segment.codec == Codec::kBf16}, cuda::out_f32(to)});
      else quantised.push_back({segment.numel, from, to, quantiser_of(segment.codec).value()});
    }
    cuda::convert(launcher, plain);
    cuda::dequantise(launcher, quantised);
  }

  std::vector<at::Tensor> kept;
  std::vector<const std::byte*> payloads;
  std::vector<cuda::MergeRow> rows;
};

void merge(Launcher& launcher, const char* op, cuda::MergeKind kind, at::TensorList payloads, const at::Tensor& weights,
           const at::Tensor& out, const ops::SegmentTable& table, const c10::List<bool>* rda) {
  ops::check_merge(op, payloads, weights, out, table, rda);
  TORCH_CHECK_VALUE(payloads.size() <= cuda::kMembers, op, ": expected at most ", cuda::kMembers, " payloads on a device, got ",
                    payloads.size(), "; merge in host memory");
  const Readable readable(launcher, payloads, table, rda);
  const cuda::Merge merge{kind, readable.rows, readable.payloads, static_cast<const double*>(weights.data_ptr()), f32(out)};
  const at::Tensor room = bytes_on(out.device(), cuda::merge_workspace_bytes(merge));
  cuda::run_merge(launcher, merge, room.data_ptr());
}

}  // namespace

void fragment_diff(Launcher& launcher, at::TensorList params, at::TensorList anchors, const at::Tensor& out,
                   at::IntArrayRef byte_offsets, at::IntArrayRef codecs) {
  ops::check_fragment_diff(params, anchors, out, byte_offsets, codecs);
  const at::NoGradGuard no_grad;
  std::vector<at::Tensor> locals;
  std::vector<cuda::DiffRow> plain;
  std::vector<cuda::QuantiseRow> quantised;
  auto* bytes = static_cast<std::byte*>(out.data_ptr());
  for (std::size_t i = 0; i < params.size(); ++i) {
    if (params[i].numel() == 0) continue;
    const auto numel = static_cast<std::uint64_t>(params[i].numel());
    const auto codec = static_cast<Codec>(codecs[i]);
    locals.push_back(usable(params[i]));
    const cuda::In local = in_of(locals.back());
    std::byte* const to = bytes + byte_offsets[i];
    const kernels::Precision precision = precision_of(params[i]);
    if (by_element(codec)) plain.push_back({numel, f32(anchors[i]), local, {to, codec == Codec::kBf16}, 0, 0, precision});
    else quantised.push_back({numel, f32(anchors[i]), local, nullptr, nullptr, to, quantiser_of(codec).value(), precision});
  }
  cuda::fragment_diff(launcher, plain);
  cuda::quantise(launcher, quantised);
}

void fragment_adopt(Launcher& launcher, at::TensorList params, at::TensorList anchors, at::TensorList next,
                    std::optional<at::TensorList> sent, std::string_view formula, double alpha,
                    const std::optional<at::Tensor>& finite) {
  const auto kind = static_cast<cuda::Adopt>(ops::check_fragment_adopt(params, anchors, next, sent, formula, finite));
  const at::NoGradGuard no_grad;
  std::vector<at::Tensor> locals;
  std::vector<cuda::AdoptRow> rows;
  for (std::size_t i = 0; i < params.size(); ++i) {
    locals.push_back(usable(params[i]));
    if (params[i].numel() == 0) continue;
    rows.push_back({static_cast<std::uint64_t>(params[i].numel()), f32(anchors[i]), out_of(locals.back()), in_of(next[i]),
                    sent ? in_of((*sent)[i]) : cuda::In{}, precision_of(params[i])});
  }
  const bool* flag = finite ? static_cast<const bool*>(finite->data_ptr()) : nullptr;
  cuda::fragment_adopt(launcher, rows, kind, static_cast<float>(alpha), flag);
  for (std::size_t i = 0; i < params.size(); ++i) {
    if (!kernels_can_use(params[i])) params[i].copy_(locals[i]);
  }
}

void fragment_encode(Launcher& launcher, const at::Tensor& dense, const at::Tensor& payload, at::IntArrayRef byte_offsets,
                     at::IntArrayRef numels, at::IntArrayRef codecs) {
  const ops::SegmentTable table{byte_offsets, numels, codecs};
  ops::check_fragment_encode("fragment_encode", dense, payload, table);
  std::vector<cuda::ConvertRow> plain;
  std::vector<cuda::QuantiseRow> quantised;
  auto* bytes = static_cast<std::byte*>(payload.data_ptr());
  for (const Segment& segment : ops::layout_of(table).segments) {
    const float* const from = f32(dense) + segment.element_offset;
    std::byte* const to = bytes + segment.byte_offset;
    if (by_element(segment.codec)) plain.push_back({segment.numel, cuda::in_f32(from), {to, segment.codec == Codec::kBf16}});
    else quantised.push_back({segment.numel, from, {}, nullptr, nullptr, to, quantiser_of(segment.codec).value()});
  }
  cuda::convert(launcher, plain);
  cuda::quantise(launcher, quantised);
}

void fragment_decode(Launcher& launcher, const at::Tensor& payload, const at::Tensor& dense, at::IntArrayRef byte_offsets,
                     at::IntArrayRef numels, at::IntArrayRef codecs) {
  const ops::SegmentTable table{byte_offsets, numels, codecs};
  ops::check_fragment_encode("fragment_decode", dense, payload, table);
  Readable::decode(launcher, ops::layout_of(table), payload, f32(dense));
}

at::Tensor fragment_norms(Launcher& launcher, const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                          at::IntArrayRef codecs) {
  const ops::SegmentTable table{byte_offsets, numels, codecs};
  ops::check_fragment_norms(payload, table);
  Readable readable(launcher, payload, table, nullptr);
  std::uint64_t blocks = 0;
  for (cuda::MergeRow& row : readable.rows) {
    row.rda = true;
    blocks += cuda::blocks_of(row.numel);
  }
  const at::Tensor room = bytes_on(payload.device(), blocks * sizeof(double));
  at::Tensor norms = at::empty({static_cast<std::int64_t>(table.size())}, payload.options().dtype(at::kDouble));
  cuda::tensor_norms(launcher, readable.rows, readable.payloads[0], static_cast<double*>(room.data_ptr()),
                     static_cast<double*>(norms.data_ptr()));
  return norms;
}

void mean_merge(Launcher& launcher, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
                at::IntArrayRef byte_offsets, at::IntArrayRef numels, at::IntArrayRef codecs) {
  merge(launcher, "mean_merge", cuda::MergeKind::kMean, payloads, weights, out, {byte_offsets, numels, codecs}, nullptr);
}

void rda_merge(Launcher& launcher, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
               at::IntArrayRef byte_offsets, at::IntArrayRef numels, at::IntArrayRef codecs, const c10::List<bool>& rda, bool gram) {
  const bool by_products = gram && payloads.size() <= cuda::kGramMembers;
  merge(launcher, "rda_merge", by_products ? cuda::MergeKind::kGram : cuda::MergeKind::kRda, payloads, weights, out,
        {byte_offsets, numels, codecs}, &rda);
}

void outer_step(Launcher& launcher, const at::Tensor& gradient, const at::Tensor& theta, const std::optional<at::Tensor>& state,
                std::string_view settings, std::int64_t step) {
  const OuterOptions options = ops::check_outer_step(gradient, theta, state, settings, step);
  const std::uint64_t arrays = outer_state_floats(options);
  float* const first = arrays > 0 ? f32(*state) : nullptr;
  cuda::outer_step(launcher, {outer_factors(options, static_cast<std::uint64_t>(step)), f32(gradient), f32(theta), first,
                              arrays > 1 ? first + theta.numel() : nullptr, static_cast<std::uint64_t>(theta.numel())});
}

}  // namespace diloco::device_ops
