// Registers the operators for a device. `OnItsStream` is made from a tensor and converts to the Launcher of the stream that is current on
// that tensor's device.
#pragma once

#include <torch/library.h>

#include <array>
#include <bit>
#include <tuple>
#include <type_traits>

#include "diloco/torch/ops/device_backend.h"
#include "diloco/torch/ops/device_ops.h"
#include "diloco/torch/ops/ops.h"

namespace diloco::on_device {

// The position of the last argument that is one tensor, and neither a list nor optional. That is the tensor which the operator writes,
// or its only one. The body checks that all others are on the same device.
template <class... Arguments>
consteval std::size_t last_tensor() {
  constexpr std::array kIsTensor{std::is_same_v<std::remove_cvref_t<Arguments>, at::Tensor>...};
  std::size_t position = kIsTensor.size() - 1;
  while (!kIsTensor.at(position)) --position;
  return position;
}

// `Body` with the signature of the operator's body on the CPU, which the dispatcher insists on. It runs on the device of last_tensor().
template <class OnItsStream, auto& Body, class Result, class... Arguments>
auto launched(std::type_identity<Result(Arguments...)> /*on_cpu*/) {
  return +[](Arguments... arguments) -> Result {
    OnItsStream launcher(std::get<last_tensor<Arguments...>()>(std::tie(arguments...)));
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
  library.impl("fragment_diff", launched<OnItsStream, device_ops::fragment_diff>(std::type_identity<decltype(ops::fragment_diff)>()));
  library.impl("fragment_adopt", &fragment_adopt<OnItsStream>);
  library.impl("fragment_encode", launched<OnItsStream, device_ops::fragment_encode>(std::type_identity<decltype(ops::fragment_encode)>()));
  library.impl("fragment_decode", launched<OnItsStream, device_ops::fragment_decode>(std::type_identity<decltype(ops::fragment_decode)>()));
  library.impl("fragment_norms", launched<OnItsStream, device_ops::fragment_norms>(std::type_identity<decltype(ops::fragment_norms)>()));
  library.impl("mean_merge", launched<OnItsStream, device_ops::mean_merge>(std::type_identity<decltype(ops::mean_merge)>()));
  library.impl("rda_merge", launched<OnItsStream, device_ops::rda_merge>(std::type_identity<decltype(ops::rda_merge)>()));
  library.impl("outer_step", launched<OnItsStream, device_ops::outer_step>(std::type_identity<decltype(ops::outer_step)>()));
}

// For the library _diloco.
template <class OnItsStream, auto& Pin, auto& Unpin, auto& Drain>
void register_backend(torch::Library& library) {
  static constexpr auto kLaunch = [](const at::Tensor& on, const std::function<void(kernels::cuda::Launcher&)>& kernels) {
    OnItsStream launcher(on);
    kernels(launcher);
  };
  static constexpr DeviceBackend kBackend{kLaunch, Pin, Unpin, Drain};
  library.impl("backend", [](const at::Tensor&) { return std::bit_cast<std::int64_t>(&kBackend); });
}

}  // namespace diloco::on_device
