// A product of Matmul by torch's tiles. The operands are packed here, and the tiles are spread over the caller's threads.
#pragma once

#include "diloco/kernels/matmul.h"
#include "diloco/kernels/torch_product.h"

namespace diloco::kernels {

struct TorchTiles {
  const TorchProduct& product;
  ScratchFloats &left, &right;

  void multiply(const MatrixView& a, const MatrixView& b, Matmul::Form form, float* out, std::size_t stride,
                const Parallel& parallel) const;
};

}  // namespace diloco::kernels
