#include "diloco/kernels/matmul.h"

#include <gtest/gtest.h>

#include <array>
#include <cmath>

#include "kernels/arrays.h"

namespace diloco::kernels {
namespace {

// The definition of the bits, which no instruction set can change.
test::Floats chains_of_fma(const MatrixView& a, const MatrixView& b) {
  test::Floats out(a.rows * b.columns, 0.0F);
  for (std::size_t i = 0; i < a.rows; ++i) {
    for (std::size_t j = 0; j < b.columns; ++j) {
      float& sum = out[i * b.columns + j];
      for (std::size_t k = 0; k < a.columns; ++k) {
        sum = std::fma(a.values[i * a.row_stride + k * a.column_stride], b.values[k * b.row_stride + j * b.column_stride], sum);
      }
    }
  }
  return out;
}

void last_first(std::size_t count, const std::function<void(std::size_t)>& body) {
  while (count > 0) body(--count);
}

// Rows, depth and columns around the edges of tiles, blocks and the cached depth.
constexpr std::array<std::array<std::size_t, 3>, 10> kSizes = {{{97, 257, 35},
                                                                {1, 1, 1},
                                                                {5, 3, 15},
                                                                {6, 256, 16},
                                                                {7, 520, 17},
                                                                {270, 9, 259},
                                                                {390, 2, 401},
                                                                {3, 1600, 5},
                                                                {7, 3, 1600},
                                                                {1540, 2, 7}}};

void check_products(Tile tile) {
  Matmul matmul(tile);  // reused, so that what a larger product left in its buffers would show
  for (const auto& [rows, depth, columns] : kSizes) {
    const test::Floats left = test::random_floats(rows * depth, 1), right = test::random_floats(depth * columns, 2);
    const auto a = MatrixView::row_major(left.data(), rows, depth);
    for (const auto& b :
         {MatrixView::row_major(right.data(), depth, columns), MatrixView::row_major(right.data(), columns, depth).transposed()}) {
      test::Floats out(rows * columns);
      matmul.product(a, b, out.data(), last_first);
      EXPECT_EQ(test::bits_of(out), test::bits_of(chains_of_fma(a, b))) << rows << " x " << depth << " x " << columns;
    }
  }
}

void check_gram_matrices(Tile tile) {
  Matmul matmul(tile);
  for (const auto& [rows, depth, unused] : kSizes) {
    const test::Floats values = test::random_floats(rows * depth, 3);
    const auto a = MatrixView::row_major(values.data(), rows, depth);
    test::Floats out(rows * rows, NAN);
    matmul.gram(a, out.data(), last_first);
    EXPECT_EQ(test::bits_of(out), test::bits_of(chains_of_fma(a, a.transposed()))) << rows << " x " << depth;
  }
}

TEST(Matmul, EveryElementIsOneChainOfFusedMultiplyAdds) {
  for (const Tile tile : {Tile::k6x16, Tile::k8x48}) check_products(tile);
}

TEST(Matmul, AGramMatrixHasTheBitsOfTheWholeProduct) {
  for (const Tile tile : {Tile::k6x16, Tile::k8x48}) check_gram_matrices(tile);
}

TEST(Matmul, TheResultMayOverwriteAnOperand) {
  constexpr std::size_t kSide = 100;
  test::Floats values = test::random_floats(kSide * kSide, 4);
  const auto a = MatrixView::row_major(values.data(), kSide, kSide);
  const test::Floats expected = chains_of_fma(a, a);
  Matmul().product(a, a, values.data(), serially);
  EXPECT_EQ(test::bits_of(values), test::bits_of(expected));
  for (const bool tall : {false, true}) {
    test::Floats lengthy = test::random_floats(6400, 5);
    const auto square = MatrixView::row_major(values.data(), 4, 4);
    const auto left = tall ? MatrixView::row_major(lengthy.data(), 1600, 4) : square;
    const auto right = tall ? square : MatrixView::row_major(lengthy.data(), 4, 1600);
    const test::Floats product = chains_of_fma(left, right);
    Matmul().product(left, right, lengthy.data(), serially);
    EXPECT_EQ(test::bits_of(lengthy), test::bits_of(product));
  }
}

}  // namespace
}  // namespace diloco::kernels
