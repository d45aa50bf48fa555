// The product of two f32 matrices, with the same bits on every instruction set and for any number of threads.
//
// Replay and the ranks of collective mode depend on that, and no BLAS promises it. Every element is one chain of fused
// multiply-adds in the order of k, so neither the tiles nor the width of the vectors can change a rounding.
#pragma once

#include <cstddef>
#include <vector>

#include "diloco/base/parallel.h"

namespace diloco::kernels {

// Element (i, j) is values[i * row_stride + j * column_stride].
struct MatrixView {
  const float* values = nullptr;
  std::size_t rows = 0, columns = 0;
  std::size_t row_stride = 0, column_stride = 1;

  static MatrixView row_major(const float* values, std::size_t rows, std::size_t columns) { return {values, rows, columns, columns, 1}; }
  MatrixView transposed() const { return {values, columns, rows, column_stride, row_stride}; }
};

// Owns packed copies of the operands, which it reuses from product to product. A result may overwrite an operand.
class Matmul {
 public:
  // out (row-major) <- a * b.
  void product(const MatrixView& a, const MatrixView& b, float* out, const Parallel& parallel);
  // out <- a * transpose(a), in about half the time: one triangle is computed and mirrored.
  void gram(const MatrixView& a, float* out, const Parallel& parallel);

 private:
  void multiply(const MatrixView& a, const MatrixView& b, bool lower_only, float* out, const Parallel& parallel);

  std::vector<float> left_, right_;
};

}  // namespace diloco::kernels
