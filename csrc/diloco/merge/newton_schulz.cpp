#include "diloco/merge/newton_schulz.h"

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <vector>

#include "diloco/kernels/matmul.h"

namespace diloco {
namespace {

using kernels::MatrixView;

// Owns the working memory for matrices of one shape.
class NewtonSchulz {
 public:
  NewtonSchulz(std::size_t rows, std::size_t columns, const Parallel& parallel)
      : rows_(rows),
        columns_(columns),
        side_(std::min(rows, columns)),
        parallel_(parallel),
        flat_(rows * columns),
        gram_(side_ * side_),
        polynomial_(side_ * side_) {}

  void make_isotropic(float* matrix, float gain) {
    const double norm = std::sqrt(dot(matrix, matrix));
    if (norm == 0.0 || !std::isfinite(norm)) return;
    scale(matrix, 1.0 / norm, flat_.data());
    for (int i = 0; i < kIsoIterations; ++i) iterate();
    scale(flat_.data(), gain * dot(matrix, flat_.data()) / dot(flat_.data(), flat_.data()), matrix);
  }

 private:
  static constexpr std::size_t kPiece = 1 << 16;  // elements that a thread takes at a time

  void in_pieces(std::size_t size, const std::function<void(std::size_t, std::size_t)>& body) const {
    parallel_((size + kPiece - 1) / kPiece, [&](std::size_t i) { body(i * kPiece, std::min(size, (i + 1) * kPiece)); });
  }

  double dot(const float* a, const float* b) const {
    std::vector<double> sums((flat_.size() + kPiece - 1) / kPiece);
    in_pieces(flat_.size(), [&](std::size_t begin, std::size_t end) {
      double sum = 0.0;
      for (std::size_t i = begin; i < end; ++i) sum += static_cast<double>(a[i]) * b[i];
      sums[begin / kPiece] = sum;
    });
    return std::accumulate(sums.begin(), sums.end(), 0.0);
  }

  // In f64, because the reciprocal of a tiny norm does not fit into f32.
  void scale(const float* from, double factor, float* to) const {
    in_pieces(flat_.size(), [&](std::size_t begin, std::size_t end) {
      for (std::size_t i = begin; i < end; ++i) to[i] = static_cast<float>(factor * from[i]);
    });
  }

  // The Gram matrix is that of the shorter side, so a tall matrix is multiplied from the right.
  void iterate() {
    const auto flat = MatrixView::row_major(flat_.data(), rows_, columns_);
    const auto polynomial = MatrixView::row_major(polynomial_.data(), side_, side_);
    const bool wide = rows_ <= columns_;
    matmul_.gram(wide ? flat : flat.transposed(), gram_.data(), parallel_);
    matmul_.gram(MatrixView::row_major(gram_.data(), side_, side_), polynomial_.data(), parallel_);
    in_pieces(gram_.size(), [&](std::size_t begin, std::size_t end) {
      for (std::size_t i = begin; i < end; ++i) polynomial_[i] = kIsoB * gram_[i] + kIsoC * polynomial_[i];
    });
    for (std::size_t i = 0; i < side_; ++i) polynomial_[i * side_ + i] += kIsoA;
    matmul_.product(wide ? polynomial : flat, wide ? flat : polynomial, flat_.data(), parallel_);
  }

  std::size_t rows_, columns_, side_;
  const Parallel& parallel_;
  std::vector<float> flat_, gram_, polynomial_;
  kernels::Matmul matmul_;
};

}  // namespace

void newton_schulz(float* values, const MatrixStack& stack, float gain, const Parallel& parallel) {
  NewtonSchulz iterations(stack.rows, stack.columns, parallel);
  for (std::size_t i = 0; i < stack.count; ++i) iterations.make_isotropic(values + i * stack.rows * stack.columns, gain);
}

}  // namespace diloco
