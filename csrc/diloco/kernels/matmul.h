// The product of two f32 matrices, with the same bits for any number of threads. Its tiles are its own or torch's.
//
// Its own also have the same bits on every instruction set, which replay and collective mode need and no BLAS promises. Every element
// is one chain of fused multiply-adds in the order of k, so neither the tiles nor the width of the vectors can change a rounding.
#pragma once

#include <cstddef>

#include "diloco/base/parallel.h"
#include "diloco/kernels/scratch_floats.h"

namespace diloco::kernels {

struct TorchProduct;

// Element (i, j) is values[i * row_stride + j * column_stride]. One of the strides is 1.
struct MatrixView {
  const float* values = nullptr;
  std::size_t rows = 0, columns = 0;
  std::size_t row_stride = 0, column_stride = 1;

  static MatrixView row_major(const float* values, std::size_t rows, std::size_t columns) { return {values, rows, columns, columns, 1}; }
  MatrixView transposed() const { return {values, columns, rows, column_stride, row_stride}; }
};

// The part of a result that stays in registers. It takes 12 of the 16 that AVX2 has, or 24 of the 32 of AVX-512. Any machine can run both.
enum class Tile { k6x16, k8x48 };
Tile fastest_tile();

// Owns packed copies of the operands, which it reuses from product to product. A result is row-major.
class Matmul {
 public:
  explicit Matmul(Tile tile = fastest_tile()) : tile_(tile) {}

  // The following products take torch's tiles, which round the operands to bf16 and need them finite. Null means its own in f32.
  void use(const TorchProduct* torch) { torch_ = torch; }
  // Allocates all that results of up to `size` rows and columns need, from operands of that depth.
  void reserve(std::size_t size, std::size_t depth);
  // out <- a * b. It may overwrite a row-major operand of its own shape.
  void product(const MatrixView& a, const MatrixView& b, float* out, const Parallel& parallel);
  // out <- a * transpose(a), in about half the time: one triangle is computed and mirrored.
  void gram(const MatrixView& a, float* out, const Parallel& parallel);
  // out <- out + a * transpose(a) in the lower triangle. What lies above the diagonal means nothing afterwards.
  void add_lower_gram(const MatrixView& a, float* out, const Parallel& parallel);

  struct Form {
    bool lower_only = false, adds = false;
    bool packs_left = true, packs_right = true;  // otherwise it is the operand of the last call
  };

 private:
  void multiply(const MatrixView& a, const MatrixView& b, Form form, float* out, std::size_t stride, const Parallel& parallel);

  Tile tile_;
  const TorchProduct* torch_ = nullptr;
  ScratchFloats left_, right_;
};

// The sum of a[i] * b[i] in f64, in a fixed order.
double dot(const float* a, const float* b, std::size_t size);
// Copies the lower triangle of a square matrix to the upper one.
void mirror_lower(float* matrix, std::size_t size, const Parallel& parallel);

}  // namespace diloco::kernels
