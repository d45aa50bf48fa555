// The operators' bodies for a device: tables for the kernels of kernels/cuda, and memory between them from torch's allocator.
// Everything is queued by `launcher` and on the current stream, which must be the same one; nothing waits, and no value is looked at.
// ops.h says what they do. register_cuda.cpp registers them for CUDA; the tests run them on the CPU.
#pragma once

#include <ATen/core/List.h>
#include <ATen/core/Tensor.h>

#include <optional>
#include <string_view>

#include "diloco/kernels/cuda/launcher.h"

namespace diloco::device_ops {

using kernels::cuda::Launcher;

void fragment_diff(Launcher& launcher, at::TensorList params, at::TensorList anchors, const at::Tensor& out,
                   at::IntArrayRef byte_offsets, at::IntArrayRef codecs);
void fragment_adopt(Launcher& launcher, at::TensorList params, at::TensorList anchors, at::TensorList next,
                    std::optional<at::TensorList> sent, std::string_view formula, double alpha,
                    const std::optional<at::Tensor>& finite);
void fragment_encode(Launcher& launcher, const at::Tensor& dense, const at::Tensor& payload, at::IntArrayRef byte_offsets,
                     at::IntArrayRef numels, at::IntArrayRef codecs);
void fragment_decode(Launcher& launcher, const at::Tensor& payload, const at::Tensor& dense, at::IntArrayRef byte_offsets,
                     at::IntArrayRef numels, at::IntArrayRef codecs);
at::Tensor fragment_norms(Launcher& launcher, const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                            at::IntArrayRef codecs);
void mean_merge(Launcher& launcher, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
                at::IntArrayRef byte_offsets, at::IntArrayRef numels, at::IntArrayRef codecs);
void rda_merge(Launcher& launcher, at::TensorList payloads, const at::Tensor& weights, const at::Tensor& out,
               at::IntArrayRef byte_offsets, at::IntArrayRef numels, at::IntArrayRef codecs, const c10::List<bool>& rda, bool gram);
void outer_step(Launcher& launcher, const at::Tensor& gradient, const at::Tensor& theta, const std::optional<at::Tensor>& state,
                std::string_view settings, std::int64_t step);

}  // namespace diloco::device_ops
