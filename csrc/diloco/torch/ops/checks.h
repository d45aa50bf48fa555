// What every operator asks of its arguments, each with words, on whatever device they are. ValueError in Python.
#pragma once

#include <ATen/core/List.h>
#include <ATen/core/Tensor.h>
#include <c10/util/Exception.h>

#include <optional>
#include <string_view>
#include <vector>

#include "diloco/core/adopt_formula.h"
#include "diloco/fragment/plan.h"
#include "diloco/outer/outer.h"

namespace diloco::ops {

// Tensors of a fragment and where each lies in a payload.
struct SegmentTable {
  at::IntArrayRef byte_offsets, numels, codecs;

  std::size_t size() const { return numels.size(); }
  Codec codec(std::size_t i) const { return static_cast<Codec>(codecs[i]); }
  std::int64_t bytes(std::size_t i) const {
    return static_cast<std::int64_t>(codec_bytes(codec(i), static_cast<std::uint64_t>(numels[i])));
  }
};

PayloadLayout layout_of(const SegmentTable& table);

void check_fragment_diff(at::TensorList params, at::TensorList anchors, const at::Tensor& out, at::IntArrayRef byte_offsets,
                         at::IntArrayRef codecs);
AdoptFormula check_fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next,
                                  std::optional<at::TensorList> sent, std::string_view formula, const std::optional<at::Tensor>& finite);
void check_fragment_encode(const char* op, const at::Tensor& dense, const at::Tensor& payload, const SegmentTable& table);
void check_fragment_norms(const at::Tensor& payload, const SegmentTable& table);
// `rda`: null for the mean.
void check_merge(const char* op, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
                 const SegmentTable& table, const c10::List<bool>* rda);
// The options that `settings` names.
OuterOptions check_outer_step(const at::Tensor& gradient, const at::Tensor& theta, const std::optional<at::Tensor>& state,
                              std::string_view settings, std::int64_t step);

}  // namespace diloco::ops
