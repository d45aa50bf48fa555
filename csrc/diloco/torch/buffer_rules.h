// How buffers (fragment/buffers.h) are adopted, and merged on a device. All tensors are f32 on one device, and nothing waits for it.
#pragma once

#include <ATen/core/Tensor.h>

namespace diloco {

// next + (local - since), limited to the range between `local` and `next`, so that it is valid wherever both are. An element of a
// verbatim buffer becomes that of `next`, unless it has changed `since`.
at::Tensor rebased_buffer(const at::Tensor& local, const at::Tensor& next, const at::Tensor& since, bool verbatim);

// As merge_buffer() for a complete round. `values` has a row for each member, and `weights` are f64.
at::Tensor merged_buffer(const at::Tensor& values, const at::Tensor& weights, const at::Tensor& previous, bool verbatim);

}  // namespace diloco
