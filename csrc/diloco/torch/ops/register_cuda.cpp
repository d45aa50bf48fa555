// The operators for CUDA tensors. Only with DILOCO_USE_CUDA. Device-neutral on torch's side: guard and stream come from whoever
// implements the device, so this compiles, links and loads with a torch that is built without CUDA.
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <torch/library.h>

#include "diloco/kernels/cuda/cuda_launcher.h"
#include "diloco/torch/ops/device_ops.h"

namespace diloco {
namespace {

// A launcher for the stream that is current on the tensor's device, which is the current device meanwhile.
class OnItsStream {
 public:
  explicit OnItsStream(const at::Tensor& tensor)
      : guard_(tensor.device()), launcher_(stream_of(tensor.device())) {}
  operator kernels::cuda::Launcher&() { return launcher_; }  // NOLINT: that is what it is for

 private:
  static CUstream_st* stream_of(const at::Device& device) {
    const c10::impl::VirtualGuardImpl guard(device.type());
    return static_cast<CUstream_st*>(guard.getStream(device).native_handle());
  }

  const c10::DeviceGuard guard_;
  kernels::cuda::CudaLauncher launcher_;
};

void fragment_diff(at::TensorList params, at::TensorList anchors, at::Tensor& out, at::IntArrayRef byte_offsets,
                   at::IntArrayRef codecs) {
  OnItsStream launcher(out);
  device_ops::fragment_diff(launcher, params, anchors, out, byte_offsets, codecs);
}

void fragment_adopt(at::TensorList params, at::TensorList anchors, at::TensorList next, std::optional<at::TensorList> sent,
                    std::string_view formula, double alpha, const std::optional<at::Tensor>& finite) {
  if (params.empty()) return;
  OnItsStream launcher(params[0]);
  device_ops::fragment_adopt(launcher, params, anchors, next, sent, formula, alpha, finite);
}

void fragment_encode(const at::Tensor& dense, at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  OnItsStream launcher(payload);
  device_ops::fragment_encode(launcher, dense, payload, byte_offsets, numels, codecs);
}

void fragment_decode(const at::Tensor& payload, at::Tensor& dense, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                     at::IntArrayRef codecs) {
  OnItsStream launcher(dense);
  device_ops::fragment_decode(launcher, payload, dense, byte_offsets, numels, codecs);
}

at::Tensor fragment_norms(const at::Tensor& payload, at::IntArrayRef byte_offsets, at::IntArrayRef numels,
                            at::IntArrayRef codecs) {
  OnItsStream launcher(payload);
  return device_ops::fragment_norms(launcher, payload, byte_offsets, numels, codecs);
}

void mean_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
                at::IntArrayRef numels, at::IntArrayRef codecs) {
  OnItsStream launcher(out);
  device_ops::mean_merge(launcher, payloads, weights, out, byte_offsets, numels, codecs);
}

void rda_merge(at::TensorList payloads, const at::Tensor& weights, at::Tensor& out, at::IntArrayRef byte_offsets,
               at::IntArrayRef numels, at::IntArrayRef codecs, const c10::List<bool>& rda, bool gram) {
  OnItsStream launcher(out);
  device_ops::rda_merge(launcher, payloads, weights, out, byte_offsets, numels, codecs, rda, gram);
}

void outer_step(const at::Tensor& gradient, at::Tensor& theta, const std::optional<at::Tensor>& state, std::string_view settings,
                std::int64_t step) {
  OnItsStream launcher(theta);
  device_ops::outer_step(launcher, gradient, theta, state, settings, step);
}

}  // namespace
}  // namespace diloco

TORCH_LIBRARY_IMPL(diloco, CUDA, m) {
  m.impl("fragment_diff", TORCH_FN(diloco::fragment_diff));
  m.impl("fragment_adopt", TORCH_FN(diloco::fragment_adopt));
  m.impl("fragment_encode", TORCH_FN(diloco::fragment_encode));
  m.impl("fragment_decode", TORCH_FN(diloco::fragment_decode));
  m.impl("fragment_norms", TORCH_FN(diloco::fragment_norms));
  m.impl("mean_merge", TORCH_FN(diloco::mean_merge));
  m.impl("rda_merge", TORCH_FN(diloco::rda_merge));
  m.impl("outer_step", TORCH_FN(diloco::outer_step));
}
