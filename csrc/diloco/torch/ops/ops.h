// The dispatcher operators diloco::*, over tables of tensors: one call for a fragment. Schemas are in ops.cpp. These are the CPU
// bodies; device_ops.h has those of a device. No gradient formulas: everything runs under no_grad.
//
// A payload is 1-D uint8: tensor i lies at byte_offsets[i], numels[i] elements encoded by codecs[i], the value of a Codec
// (fragment/plan.h): 0 f32, 1 bf16, 2 int8 ... A dense array has the tensors in the order of the table, one right after the other,
// as f32.
//
// Both bodies have the same bits, and refuse the same arguments. What they cannot do alike: values on a device are not looked
// at, because the host would have to wait for it. Payloads with Inf or NaN, and weights that are negative or all 0, are refused on
// the CPU; on a device what comes of them means nothing.
#pragma once

#include <ATen/core/List.h>
#include <ATen/core/Tensor.h>

#include <optional>
#include <string_view>

namespace diloco::ops {

// Where they meet a 16-bit parameter, anchors[i] and next[i] count as rounded to its dtype (Precision in kernels.h).
// out[byte_offsets[i] ...] <- encode(anchors[i] - params[i]). `out` is a payload.
void fragment_diff(at::TensorList params, at::TensorList anchors, at::Tensor& out, at::IntArrayRef byte_offsets,
                   at::IntArrayRef codecs);
// params[i] <- formula(next[i], params[i], anchors[i], sent[i]); anchors[i] <- next[i]. formula: "overwrite", "blend"
// (alpha = weight of the local value) or "rebase" (`sent` optional, decoded). next and sent are f32 or bf16. `finite`, if given
// and false: overwrite, whatever the formula.
void fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next,
                    std::optional<at::TensorList> sent, std::string_view formula, double alpha,
                    const std::optional<at::Tensor>& finite);
// The payload of a dense array. Bytes between tensors stay as they are.
void fragment_encode(const at::Tensor& dense, at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs);
// And back.
void fragment_decode(const at::Tensor& payload, at::Tensor& dense, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs);
// The l2 norm of every tensor, f64; finite exactly where all elements are.
at::Tensor fragment_norms(const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                            at::IntArrayRef codecs);
// out (dense) <- the merge of the payloads, tensor by tensor, with normalised weights (f64): the weighted mean, and
// Radial-Directional Averaging of the tensors that `rda` names, the mean of the others. `gram`: RDA by the payloads' inner products
// where there are no more than 8 of them, which reads them twice instead of three times; not the same bits. The CPU does not.
void mean_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
                at::IntArrayRef numels, at::IntArrayRef codecs);
void rda_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
               at::IntArrayRef numels, at::IntArrayRef codecs, const c10::List<bool>& rda, bool gram);
// theta <- outer optimizer on `gradient`. `settings`: those that begin with outer_, by name, separated by blanks:
// "outer_optimizer=nesterov outer_lr=0.7 outer_momentum=0.9". `step`: outer steps already made. `state`: f32, zero at
// first, as large as theta (nesterov) or twice as large (adam, delayed_nesterov: array by array); none for sgd.
void outer_step(const at::Tensor& gradient, at::Tensor& theta, const std::optional<at::Tensor>& state,
                std::string_view settings, std::int64_t step);

}  // namespace diloco::ops
