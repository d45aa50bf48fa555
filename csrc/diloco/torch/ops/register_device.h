// Registers the operators for a device. `OnItsStream` is made from a tensor and converts to the Launcher of the stream that is current on
// that tensor's device.
#pragma once

#include <torch/library.h>

#include "diloco/torch/ops/device_ops.h"

namespace diloco::on_device {

template <class OnItsStream>
void fragment_diff(at::TensorList params, at::TensorList anchors, at::Tensor& out, at::IntArrayRef byte_offsets, at::IntArrayRef codecs) {
  OnItsStream launcher(out);
  device_ops::fragment_diff(launcher, params, anchors, out, byte_offsets, codecs);
}

template <class OnItsStream>
void fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next, std::optional<at::TensorList> sent,
                    std::string_view formula, double alpha, const std::optional<at::Tensor>& finite) {
  if (params.empty()) return;
  OnItsStream launcher(params[0]);
  device_ops::fragment_adopt(launcher, params, anchors, next, sent, formula, alpha, finite);
}

template <class OnItsStream>
void fragment_encode(const at::Tensor& dense, at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  OnItsStream launcher(payload);
  device_ops::fragment_encode(launcher, dense, payload, byte_offsets, numels, codecs);
}

template <class OnItsStream>
void fragment_decode(const at::Tensor& payload, at::Tensor& dense, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  OnItsStream launcher(dense);
  device_ops::fragment_decode(launcher, payload, dense, byte_offsets, numels, codecs);
}

template <class OnItsStream>
at::Tensor fragment_norms(const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels, at::IntArrayRef codecs) {
  OnItsStream launcher(payload);
  return device_ops::fragment_norms(launcher, payload, byte_offsets, numels, codecs);
}

template <class OnItsStream>
void mean_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                at::IntArrayRef codecs) {
  OnItsStream launcher(out);
  device_ops::mean_merge(launcher, payloads, weights, out, byte_offsets, numels, codecs);
}

template <class OnItsStream>
void rda_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
               at::IntArrayRef codecs, const c10::List<bool>& rda, bool gram) {
  OnItsStream launcher(out);
  device_ops::rda_merge(launcher, payloads, weights, out, byte_offsets, numels, codecs, rda, gram);
}

template <class OnItsStream>
void outer_step(const at::Tensor& gradient, at::Tensor& theta, const std::optional<at::Tensor>& state, std::string_view settings,
                std::int64_t step) {
  OnItsStream launcher(theta);
  device_ops::outer_step(launcher, gradient, theta, state, settings, step);
}

template <class OnItsStream>
void register_operators(torch::Library& library) {
  library.impl("fragment_diff", &fragment_diff<OnItsStream>);
  library.impl("fragment_adopt", &fragment_adopt<OnItsStream>);
  library.impl("fragment_encode", &fragment_encode<OnItsStream>);
  library.impl("fragment_decode", &fragment_decode<OnItsStream>);
  library.impl("fragment_norms", &fragment_norms<OnItsStream>);
  library.impl("mean_merge", &mean_merge<OnItsStream>);
  library.impl("rda_merge", &rda_merge<OnItsStream>);
  library.impl("outer_step", &outer_step<OnItsStream>);
}

}  // namespace diloco::on_device
