// The inverse of a symmetric positive definite f32 matrix, with the same bits on every instruction set and for any number of threads.
//
// It is Gauss-Jordan elimination in blocks, with a Cholesky factor of each pivot block in f64. Nearly all of its size^3 operations are
// updates of the whole triangle by Matmul, so every step has work for many threads.
#pragma once

#include <cstddef>

#include "diloco/kernels/matmul.h"

namespace diloco::kernels {

// Owns the working memory, which is a few hundred rows.
class Inverse {
 public:
  // After this, resolvent() allocates none for a matrix of that size, so it may be the body of a parallel loop.
  void reserve(std::size_t size);
  // matrix <- inverse(shift * I - matrix), for a negative semi-definite matrix. Only the lower triangles count. False if a pivot is
  // below shift / 2, which shows that the matrix is not semi-definite enough. It is spoiled then.
  bool resolvent(float* matrix, std::size_t size, double shift, const Parallel& parallel);

 private:
  Matmul matmul_;
  ScratchFloats panel_;
};

}  // namespace diloco::kernels
