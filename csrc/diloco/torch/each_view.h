// A run of a tensor's elements as views, for copies that stay on its device.
#pragma once

#include <ATen/core/Tensor.h>

#include <algorithm>
#include <cstdint>

namespace diloco {

// Calls body(part of the tensor, part of `flat` in the same shape) for views that cover the tensor's elements from `first` on, in
// logical order, as many as `flat` has. Nothing is copied, whatever the strides.
template <class Body>
void each_view(const at::Tensor& tensor, std::int64_t first, const at::Tensor& flat, const Body& body) {
  if (tensor.is_contiguous() || tensor.dim() == 1) return body(tensor.view({-1}).narrow(0, first, flat.numel()), flat);
  const std::int64_t row = tensor.numel() / tensor.size(0);
  for (std::int64_t done = 0; done < flat.numel();) {
    const std::int64_t at = first + done, left = flat.numel() - done;
    if (at % row == 0 && left >= row) {
      const at::Tensor rows = tensor.narrow(0, at / row, left / row);
      body(rows, flat.narrow(0, done, rows.numel()).view(rows.sizes()));
      done += rows.numel();
    } else {
      const std::int64_t count = std::min(left, row - at % row);
      each_view(tensor.select(0, at / row), at % row, flat.narrow(0, done, count), body);
      done += count;
    }
  }
}

}  // namespace diloco
