#include "diloco/merge/iso.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include "diloco/kernels/kernels.h"
#include "diloco/merge/newton_schulz.h"

namespace diloco {
namespace {

// x * (constant + the sum of weight / (x * x + shift)) is Zolotarev's best approximation of 1 on [1/500, 1] with two poles. It stays
// between 0.84 and 1.16 there. A pole costs one inverse, which is half the operations of one matrix product.
struct Pole {
  double weight, shift;
};
constexpr std::array<Pole, 2> kPoles = {{{9.21883e-3, 1.89608e-5}, {1.85278e-1, 9.18606e-3}}};
constexpr float kConstant = 0.96194F;

constexpr std::size_t kIsoPiece = 1 << 16;  // elements that a thread takes at a time

void in_iso_pieces(const Parallel& parallel, std::size_t size, const std::function<void(std::size_t at, std::size_t count)>& body) {
  parallel((size + kIsoPiece - 1) / kIsoPiece, [&](std::size_t i) { body(i * kIsoPiece, std::min(kIsoPiece, size - i * kIsoPiece)); });
}

void copy_zeros(const float* from, float* to, std::size_t count) {
  std::transform(from, from + count, to, to, [](float source, float value) { return source == 0.0F ? 0.0F : value; });
}

void scale_piece(const float* from, double factor, float* to, std::size_t count) {
  if (factor > 0.0 && std::isfinite(factor) && (factor < 1e-30 || factor > 1e30)) {  // it might not fit into f32
    scale_piece(from, std::sqrt(factor), to, count);
    return scale_piece(to, std::sqrt(factor), to, count);
  }
  kernels::scale(from, static_cast<float>(factor), to, count);
}

}  // namespace

bool IsoPlan::has(std::size_t segment) const { return std::ranges::binary_search(tensors, segment, {}, &Tensor::segment); }

IsoFactors IsoPlan::factors(const Tensor& tensor) const {
  const float own = tensor.table ? table_gain : gain;
  return {own, std::min(tensor.table ? table_floor : floor, own), tensor.table && version >= IsoVersion::kLimitedRows};
}

double iso_operations(const MatrixStack& stack) {
  const auto side = static_cast<double>(std::min(stack.rows, stack.columns));
  return side * (3.0 * static_cast<double>(stack.numel()) + static_cast<double>(kPoles.size() * stack.count) * side * side);
}

void Isotropic::apply(float* values, const MatrixStack& stack, IsoFactors factors) {
  if (version_ == IsoVersion::kNewtonSchulz) return newton_schulz(values, stack, factors.gain, parallel_);
  const std::size_t limited = factors.limits_rows ? stack.count * stack.rows : 0;
  const std::vector<double> before = row_squares(values, limited, stack.columns);
  for (std::size_t i = 0; i < stack.count; ++i) apply_to_one(values + i * stack.rows * stack.columns, stack.rows, stack.columns, factors);
  const std::vector<double> after = row_squares(values, limited, stack.columns);
  for (std::size_t row = 0; row < limited; ++row) {
    float* const own = values + row * stack.columns;
    const double most = factors.gain * std::sqrt(before[row]), norm = std::sqrt(after[row]);
    if (norm > most) kernels::scale(own, static_cast<float>(most / norm), own, stack.columns);
  }
}

std::vector<double> Isotropic::row_squares(const float* values, std::size_t rows, std::size_t columns) const {
  constexpr std::size_t kRowsOfATask = 256;
  std::vector<double> squares(rows);
  if (rows == 0) return squares;
  parallel_((rows + kRowsOfATask - 1) / kRowsOfATask, [&](std::size_t task) {
    for (std::size_t row = task * kRowsOfATask; row < std::min(rows, (task + 1) * kRowsOfATask); ++row) {
      squares[row] = kernels::norm_squared_f32(values + row * columns, columns);
    }
  });
  return squares;
}

void Isotropic::apply_to_one(float* values, std::size_t rows, std::size_t columns, IsoFactors factors) {
  double gain = factors.gain;
  const std::size_t size = rows * columns, side = std::min(rows, columns);
  double squares = dots(values, values, size).squares;
  if (squares == 0.0 || !std::isfinite(squares)) return;
  if (squares < 1e-12 || squares > 1e24) {  // the Gram matrix would leave the range of f32
    scale(values, 1.0 / std::sqrt(squares), values, size);
    gain *= std::sqrt(std::exchange(squares, 1.0));
  }

  // The Gram matrix is that of the shorter side, so a tall matrix is multiplied from the right.
  const bool wide = rows <= columns;
  const auto matrix = kernels::MatrixView::row_major(values, rows, columns);
  float* const flat = flat_.at_least(size);
  Root found;
  for (int attempt = 0; found.values == nullptr; ++attempt)
    found = inverse_root(wide ? matrix : matrix.transposed(), squares, std::ldexp(1.0, 4 * attempt));
  const auto root = kernels::MatrixView::row_major(found.values, side, side);
  matmul_.product(wide ? root.transposed() : matrix, wide ? matrix : root, flat, parallel_);
  const Dots projection = dots(flat, values, size, [&](std::size_t at, std::size_t count) {
    if (version_ >= IsoVersion::kMasked) copy_zeros(values + at, flat + at, count);
  });
  const double level = projection.products / projection.squares;
  const double least = level / found.largest, wanted = factors.floor / factors.gain;  // factors on the largest direction
  if (wanted == 0.0 || least >= wanted) return scale(flat, gain * projection.products / projection.squares, values, size);
  const auto plain = static_cast<float>((wanted - least) / (1.0 - least));
  in_iso_pieces(parallel_, size, [&](std::size_t at, std::size_t count) {
    kernels::scale(flat + at, static_cast<float>((1.0 - plain) * level), flat + at, count);
    kernels::add_scaled(values + at, plain, flat + at, count);
    scale_piece(flat + at, gain, values + at, count);
  });
}

// About the inverse square root of the Gram matrix over its trace, `squares`. It is null if rounding has made a negative eigenvalue of the
// size of a shift, as it can in a long matrix of low rank. `damping` multiplies the shifts, and a large one always succeeds.
Isotropic::Root Isotropic::inverse_root(const kernels::MatrixView& wide, double squares, double damping) {
  const std::size_t side = wide.rows, size = side * side;
  const std::array<float*, 2> terms = {root_.at_least(size), flat_.at_least(size)};
  matmul_.gram(wide, terms[0], parallel_);
  const Dots of_gram = dots(terms[0], terms[0], size, [&](std::size_t at, std::size_t count) {
    kernels::scale(terms[0] + at, static_cast<float>(-1.0 / squares), terms[1] + at, count);
    std::copy_n(terms[1] + at, count, terms[0] + at);
  });
  const double largest = std::sqrt(std::sqrt(of_gram.squares));
  for (kernels::Inverse& inverse : inverses_) inverse.reserve(side);
  std::array<bool, 2> inverted{};
  parallel_(2, [&](std::size_t i) { inverted[i] = inverses_[i].resolvent(terms[i], side, damping * kPoles[i].shift, parallel_); });
  if (!inverted[0] || !inverted[1]) return {};
  in_iso_pieces(parallel_, size, [&](std::size_t at, std::size_t count) {
    kernels::scale(terms[0] + at, static_cast<float>(std::sqrt(damping) * kPoles[0].weight), terms[0] + at, count);
    kernels::add_scaled(terms[1] + at, static_cast<float>(std::sqrt(damping) * kPoles[1].weight), terms[0] + at, count);
  });
  for (std::size_t i = 0; i < side; ++i) terms[0][i * side + i] += kConstant;
  kernels::mirror_lower(terms[0], side, parallel_);
  return {terms[0], largest};
}

Isotropic::Dots Isotropic::dots(const float* a, const float* b, std::size_t size, const PieceBody& first) const {
  std::vector<Dots> pieces((size + kIsoPiece - 1) / kIsoPiece);
  in_iso_pieces(parallel_, size, [&](std::size_t at, std::size_t count) {
    if (first) first(at, count);
    const double products = kernels::dot(a + at, b + at, count);
    pieces[at / kIsoPiece] = {a == b ? products : kernels::norm_squared_f32(a + at, count), products};
  });
  Dots all;
  for (const Dots& piece : pieces) all = {all.squares + piece.squares, all.products + piece.products};
  return all;
}

void Isotropic::scale(const float* from, double factor, float* to, std::size_t size) const {
  in_iso_pieces(parallel_, size, [&](std::size_t at, std::size_t count) { scale_piece(from + at, factor, to + at, count); });
}

}  // namespace diloco
