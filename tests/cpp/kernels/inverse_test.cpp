#include "diloco/kernels/inverse.h"

#include <gtest/gtest.h>

#include "kernels/arrays.h"

namespace diloco::kernels {
namespace {

TEST(Inverse, TimesTheShiftedMatrixIsTheIdentity) {
  Inverse inverse;
  Matmul matmul;
  for (const std::size_t size : {200, 1, 63, 64, 65}) {
    const test::Floats values = test::random_floats(size * 20, 1);  // of low rank, so only the shift makes it invertible
    test::Floats gram(size * size), found(size * size, NAN);
    matmul.gram(MatrixView::row_major(values.data(), size, 20), gram.data(), serially);
    for (std::size_t i = 0; i < size; ++i) {
      for (std::size_t j = 0; j <= i; ++j) found[i * size + j] = -gram[i * size + j];
      gram[i * size + i] += 2.0F;
    }
    ASSERT_TRUE(inverse.resolvent(found.data(), size, 2.0, serially));
    mirror_lower(found.data(), size, serially);
    matmul.product(MatrixView::row_major(found.data(), size, size), MatrixView::row_major(gram.data(), size, size), found.data(), serially);
    for (std::size_t i = 0; i < found.size(); ++i) ASSERT_NEAR(found[i], i / size == i % size, 1e-4) << size << ", element " << i;
  }
}

TEST(Inverse, AMatrixThatIsNotSemiDefiniteIsNoticed) {
  test::Floats matrix = {-1, 0, -1.1F, -1};
  EXPECT_FALSE(Inverse().resolvent(matrix.data(), 2, 0.11, serially));
}

}  // namespace
}  // namespace diloco::kernels
