#include "diloco/kernels/inverse.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "diloco/kernels/clones.h"

namespace diloco::kernels {
namespace {

constexpr std::size_t kPivots = 64;  // of one step. Another number would round differently.

// factor <- the inverse of the lower Cholesky factor of shift * I - block. Eliminating the block turns an identity matrix into it.
// Both fit into one array: each column of the identity takes the place of the one just eliminated.
DILOCO_CLONES
bool inverse_factor(const float* block, std::size_t stride, std::size_t count, double shift, float* factor) {
  std::array<std::array<double, kPivots>, kPivots> rows{};
  for (std::size_t i = 0; i < count; ++i) {
    for (std::size_t j = 0; j <= i; ++j) rows[j][i] = rows[i][j] = -block[i * stride + j];
    rows[i][i] += shift;
  }
  for (std::size_t k = 0; k < count; ++k) {
    std::array<double, kPivots> row = rows[k];
    const double pivot = row[k];
    if (!(pivot >= shift / 2)) return false;
    row[k] = 1.0;
    const double root = 1.0 / std::sqrt(pivot);
    for (std::size_t j = 0; j < count; ++j) factor[k * count + j] = j <= k ? static_cast<float>(row[j] * root) : 0.0F;
    for (std::size_t i = k + 1; i < count; ++i) {
      const double multiple = row[i] / pivot;
      for (std::size_t j = 0; j < kPivots; ++j) rows[i][j] -= multiple * row[j];
      rows[i][k] = -multiple;
    }
  }
  return true;
}

// Moves columns [first, first + count) of the symmetric matrix to `panel` and leaves zeros, with an identity in place of the pivot block.
// One update of the whole triangle then also gives these columns their new values.
void take_columns(float* matrix, std::size_t size, std::size_t first, std::size_t count, float* panel, const Parallel& parallel) {
  parallel((size + kPivots - 1) / kPivots, [=](std::size_t piece) {
    const std::size_t top = piece * kPivots, bottom = std::min(size, top + kPivots);
    for (std::size_t j = 0; top < first && j < count; ++j) {
      float* const row = matrix + (first + j) * size;
      for (std::size_t i = top; i < bottom; ++i) panel[i * count + j] = row[i];
      std::fill(row + top, row + bottom, 0.0F);
    }
    for (std::size_t i = std::max(top, first); i < bottom; ++i) {
      float* const row = matrix + i * size + first;
      for (std::size_t j = 0; top == first && j < count; ++j) row[j] = first + j == i ? 1.0F : 0.0F;
      std::copy_n(row, count, panel + i * count);
      std::fill_n(row, count, 0.0F);
    }
  });
}

}  // namespace

void Inverse::reserve(std::size_t size) {
  panel_.at_least(size * kPivots);
  matmul_.reserve(size, kPivots);
}

bool Inverse::resolvent(float* matrix, std::size_t size, double shift, const Parallel& parallel) {
  float* const panel = panel_.at_least(size * kPivots);
  for (std::size_t first = 0; first < size; first += kPivots) {
    const std::size_t count = std::min(kPivots, size - first);
    std::array<float, kPivots * kPivots> factor;
    if (!inverse_factor(matrix + first * size + first, size, count, shift, factor.data())) return false;
    take_columns(matrix, size, first, count, panel, parallel);
    const auto columns = MatrixView::row_major(panel, size, count);
    matmul_.product(columns, MatrixView::row_major(factor.data(), count, count).transposed(), panel, parallel);
    matmul_.add_lower_gram(columns, matrix, parallel);
  }
  return true;
}

}  // namespace diloco::kernels
