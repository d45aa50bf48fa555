#include <ATen/ops/tensor.h>

#include <vector>

#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"
#include "diloco/merge/merge.h"
#include "diloco/torch/ops/checks.h"
#include "diloco/torch/ops/ops.h"
#include "diloco/torch/tensor_access.h"

namespace diloco::ops {
namespace {

// As f32: in place if it is that, else decoded.
const float* decoded(const at::Tensor& tensor, std::vector<float>* room) {
  if (tensor.scalar_type() == at::kFloat) return static_cast<const float*>(tensor.data_ptr());
  const auto numel = static_cast<std::uint64_t>(tensor.numel());
  room->resize(numel);
  kernels::bf16_to_f32(static_cast<const std::byte*>(tensor.data_ptr()), numel, room->data());
  return room->data();
}

}  // namespace

void fragment_diff(at::TensorList params, at::TensorList anchors, at::Tensor& out, at::IntArrayRef byte_offsets,
                   at::IntArrayRef codecs) {
  check_fragment_diff(params, anchors, out, byte_offsets, codecs);
  Scratch scratch;
  auto* bytes = static_cast<std::byte*>(out.data_ptr());
  for (std::size_t i = 0; i < params.size(); ++i) {
    if (params[i].numel() == 0) continue;
    diff_tensor(params[i], static_cast<const float*>(anchors[i].data_ptr()), static_cast<Codec>(codecs[i]), {},
                bytes + byte_offsets[i], &scratch);
  }
}

void fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next,
                    std::optional<at::TensorList> sent, std::string_view formula, double alpha,
                    const std::optional<at::Tensor>& finite) {
  const AdoptFormula asked = check_fragment_adopt(params, anchors, next, sent, formula, finite);
  const bool usable = !finite || *static_cast<const bool*>(finite->data_ptr());
  const AdoptFormula actual = usable ? asked : AdoptFormula::kOverwrite;
  Scratch scratch;
  std::vector<float> next_room, sent_room;
  for (std::size_t i = 0; i < params.size(); ++i) {
    const at::Tensor& param = params[i];
    if (param.numel() == 0) continue;
    auto* anchor = static_cast<float*>(anchors[i].data_ptr());
    const float* global = decoded(next[i], &next_room);
    const float* merged = sent && actual == AdoptFormula::kRebase ? decoded((*sent)[i], &sent_room) : nullptr;
    adopt_tensor(param, {actual, global, static_cast<float>(alpha), merged}, anchor, &scratch);
  }
}

void fragment_encode(const at::Tensor& dense, at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  const SegmentTable table{byte_offsets, numels, codecs};
  check_fragment_encode("fragment_encode", dense, payload, table);
  const auto* values = static_cast<const float*>(dense.data_ptr());
  auto* bytes = static_cast<std::byte*>(payload.data_ptr());
  for (std::size_t i = 0; i < table.size(); ++i) {
    encode(table.codec(i), values, static_cast<std::uint64_t>(numels[i]), bytes + byte_offsets[i]);
    values += numels[i];
  }
}

void fragment_decode(const at::Tensor& payload, at::Tensor& dense, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  const SegmentTable table{byte_offsets, numels, codecs};
  check_fragment_encode("fragment_decode", dense, payload, table);
  decode_payload(layout_of(table), static_cast<const std::byte*>(payload.data_ptr()), static_cast<float*>(dense.data_ptr()));
}

at::Tensor fragment_norms(const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                          at::IntArrayRef codecs) {
  const SegmentTable table{byte_offsets, numels, codecs};
  check_fragment_norms(payload, table);
  const std::vector<double> norms = screen(layout_of(table), static_cast<const std::byte*>(payload.data_ptr())).norms;
  return at::tensor(norms, at::kDouble);
}

}  // namespace diloco::ops
