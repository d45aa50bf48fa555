// The isotropic merge (IsoLoCo, arXiv 2607.03011): the singular values of a mean pseudo-gradient are replaced by their average.
//
// Newton-Schulz iterations stand in for the SVD. They give F, which is close to U * transpose(V), and the result is the
// projection of the matrix on F. So the result is never longer than the matrix, whatever its rank, and zero stays zero.
#pragma once

#include <cstddef>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/fragment/merge_kinds.h"

namespace diloco {

// One iteration is X <- a X + (b G + c G G) X with G = X transpose(X). The coefficients are Muon's: after five iterations,
// singular values of at least 1/500 of the Frobenius norm lie between 0.68 and 1.21, and smaller ones below.
inline constexpr int kIsoIterations = 5;
inline constexpr float kIsoA = 3.4445F, kIsoB = -4.7750F, kIsoC = 2.0315F;

// The tensors of a fragment that get the isotropic merge.
struct IsoPlan {
  struct Tensor {
    std::size_t segment = 0;  // index in the fragment's payload
    MatrixStack stack;
  };
  std::vector<Tensor> tensors;  // in the order of their segments
  float gain = 1.0F;            // settings.iso_gain

  bool has(std::size_t segment) const;
};

// values <- gain * isotropic(values), matrix by matrix. The bits depend neither on the instruction set nor on the threads.
// A matrix that is not finite stays so. Working memory is at most five times one matrix.
void make_isotropic(float* values, const MatrixStack& stack, float gain, const Parallel& parallel);

}  // namespace diloco
