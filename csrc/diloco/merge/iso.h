// The isotropic merge (IsoLoCo, arXiv 2607.03011): the singular values of a mean pseudo-gradient are replaced by their average.
//
// A rational function of the Gram matrix stands in for the SVD. It gives F, which is close to U * transpose(V), and the result is the
// projection of the matrix on F. So the result's norm never exceeds the matrix's, whatever its rank. F is set to zero wherever the
// matrix is zero, so that weights which learners hold fixed, as under a sparsity mask, do not move.
#pragma once

#include <array>
#include <cstddef>
#include <functional>
#include <utility>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/kernels/inverse.h"
#include "diloco/kernels/matmul.h"
#include "diloco/merge/iso_plan.h"

namespace diloco {

// The floating-point operations of Isotropic::apply().
double iso_operations(const MatrixStack& stack);

// Owns the working memory, which is about five times the largest matrix at most.
class Isotropic {
 public:
  explicit Isotropic(Parallel parallel, IsoVersion version = IsoVersion::kCurrent) : parallel_(std::move(parallel)), version_(version) {}

  // Merges in place, matrix by matrix. The bits depend neither on the instruction set nor on the threads.
  // A matrix that is not finite stays so.
  void apply(float* values, const MatrixStack& stack, IsoFactors factors);

 private:
  struct Dots {
    double squares = 0.0, products = 0.0;  // a . a and a . b
  };
  struct Root {
    const float* values = nullptr;
    double largest = 1.0;  // the 4-norm of the singular values over their 2-norm, which bounds the largest one
  };
  void apply_to_one(float* values, std::size_t rows, std::size_t columns, IsoFactors factors);
  std::vector<double> row_squares(const float* values, std::size_t rows, std::size_t columns) const;
  Root inverse_root(const kernels::MatrixView& wide, double squares, double damping);
  using PieceBody = std::function<void(std::size_t at, std::size_t count)>;
  // `first` may change each piece before it counts, which saves a pass through the memory.
  Dots dots(const float* a, const float* b, std::size_t size, const PieceBody& first = {}) const;
  void scale(const float* from, double factor, float* to, std::size_t size) const;

  Parallel parallel_;
  IsoVersion version_;
  kernels::Matmul matmul_;
  std::array<kernels::Inverse, 2> inverses_;
  kernels::ScratchFloats root_, flat_;
};

}  // namespace diloco
