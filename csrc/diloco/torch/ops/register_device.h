// Registers the operators for a device. `OnItsStream` is made from a tensor and converts to the Launcher of the stream that is current on
// that tensor's device.
#pragma once

#include <torch/library.h>

#include <tuple>
#include <type_traits>

#include "diloco/torch/ops/device_ops.h"
#include "diloco/torch/ops/ops.h"

namespace diloco::on_device {

// `Body` with the signature of the operator's body on the CPU, which the dispatcher insists on. It runs on the device of the argument with
// index `Tensor`.
template <class OnItsStream, auto& Body, std::size_t Tensor, class Result, class... Arguments>
auto launched(std::type_identity<Result(Arguments...)> /*on_cpu*/) {
  return +[](Arguments... arguments) -> Result {
    OnItsStream launcher(std::get<Tensor>(std::tie(arguments...)));
    return Body(launcher, arguments...);
  };
}

template <class OnItsStream>
void fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next, std::optional<at::TensorList> sent,
                    std::string_view formula, double alpha, const std::optional<at::Tensor>& finite) {
  if (params.empty()) return;
  OnItsStream launcher(params[0]);
  device_ops::fragment_adopt(launcher, params, anchors, next, sent, formula, alpha, finite);
}

template <class OnItsStream>
void register_operators(torch::Library& library) {
  library.impl("fragment_diff", launched<OnItsStream, device_ops::fragment_diff, 2>(std::type_identity<decltype(ops::fragment_diff)>()));
  library.impl("fragment_adopt", &fragment_adopt<OnItsStream>);
  library.impl("fragment_encode",
               launched<OnItsStream, device_ops::fragment_encode, 1>(std::type_identity<decltype(ops::fragment_encode)>()));
  library.impl("fragment_decode",
               launched<OnItsStream, device_ops::fragment_decode, 1>(std::type_identity<decltype(ops::fragment_decode)>()));
  library.impl("fragment_norms", launched<OnItsStream, device_ops::fragment_norms, 0>(std::type_identity<decltype(ops::fragment_norms)>()));
  library.impl("mean_merge", launched<OnItsStream, device_ops::mean_merge, 2>(std::type_identity<decltype(ops::mean_merge)>()));
  library.impl("rda_merge", launched<OnItsStream, device_ops::rda_merge, 2>(std::type_identity<decltype(ops::rda_merge)>()));
  library.impl("outer_step", launched<OnItsStream, device_ops::outer_step, 1>(std::type_identity<decltype(ops::outer_step)>()));
}

}  // namespace diloco::on_device
