#include "diloco/sim/emulated_product.h"

#include <vector>

#include "diloco/kernels/element.h"
#include "diloco/kernels/matmul.h"

namespace diloco::sim {
namespace {

void multiply_in_f32(std::int64_t rows, std::int64_t columns, std::int64_t depth, std::int64_t a_stride, std::int64_t b_stride,
                     std::int64_t out_stride, bool adds, const void* a, const void* b, float* out, bool /*paired*/) {
  const auto element = [](const void* all, std::int64_t i) { return kernels::Bf16Element::load(static_cast<const std::byte*>(all), i); };
  std::vector<float> left(rows * depth), right(depth * columns), sums(rows * columns);
  for (std::int64_t i = 0; i < rows; ++i) {
    for (std::int64_t k = 0; k < depth; ++k) left[i * depth + k] = element(a, i * a_stride + k);
  }
  for (std::int64_t k = 0; k < depth; ++k) {
    for (std::int64_t j = 0; j < columns; ++j) right[k * columns + j] = element(b, (k / 2 * b_stride + j) * 2 + k % 2);
  }
  using kernels::MatrixView;
  kernels::Matmul().product(MatrixView::row_major(left.data(), rows, depth), MatrixView::row_major(right.data(), depth, columns),
                            sums.data(), serially);
  for (std::int64_t i = 0; i < rows; ++i, out += out_stride) {
    for (std::int64_t j = 0; j < columns; ++j) out[j] = sums[i * columns + j] + (adds ? out[j] : 0.0F);
  }
}

}  // namespace

const kernels::TorchProduct& emulated_product() {
  static const kernels::TorchProduct product{multiply_in_f32, [](bool) {}};
  return product;
}

}  // namespace diloco::sim
