// The merge in bf16, with an emulation of torch's product. tests/python/syncer/test_torch_product.py loads libraries into a syncer.
#include "diloco/kernels/element.h"
#include "diloco/merge/host_merge.h"
#include "diloco/merge/iso.h"
#include "diloco/sim/emulated_product.h"
#include "merge/jobs.h"

namespace diloco::bf16_merge_test {
namespace {

using kernels::MatrixView;

void backwards(std::size_t count, const std::function<void(std::size_t)>& body) {
  while (count > 0) body(--count);
}

test::Floats rounded(test::Floats values) {
  for (float& value : values) value = kernels::bf16_value(kernels::bf16_bits(value));
  return values;
}

MatrixView view_of(const test::Floats& values, std::size_t rows, std::size_t columns, bool by_column) {
  return by_column ? MatrixView::row_major(values.data(), columns, rows).transposed() : MatrixView::row_major(values.data(), rows, columns);
}

double relative_distance(const test::Floats& found, const test::Floats& expected) {
  return test::distance(found, test::doubles(expected)) / test::norm(test::doubles(expected));
}

TEST(TorchTiles, ProductsAreThoseOfTheRoundedOperands) {
  kernels::Matmul own, tiles;  // They are reused, so that what a larger product left in the buffers would show.
  tiles.use(&sim::emulated_product());
  using Sizes = std::array<std::size_t, 3>;
  for (const auto& [rows, depth, columns] : {Sizes{200, 1025, 70}, {1, 1, 1}, {64, 512, 64}, {5, 3073, 3}, {7, 3, 1600}, {1540, 2, 7}}) {
    const test::Floats a = test::random_floats(rows * depth, 1), b = test::random_floats(depth * columns, 2);
    const test::Floats exact_a = rounded(a), exact_b = rounded(b);
    for (const bool turned : {false, true}) {
      test::Floats found(rows * columns, NAN), expected = found;
      tiles.product(view_of(a, rows, depth, turned), view_of(b, depth, columns, turned), found.data(), backwards);
      own.product(view_of(exact_a, rows, depth, turned), view_of(exact_b, depth, columns, turned), expected.data(), serially);
      EXPECT_LT(relative_distance(found, expected), 1e-5) << rows << " x " << depth << " x " << columns;
      found.assign(rows * rows, NAN);
      expected = found;
      tiles.gram(view_of(a, rows, depth, turned), found.data(), backwards);
      own.gram(view_of(exact_a, rows, depth, turned), expected.data(), serially);
      EXPECT_LT(relative_distance(found, expected), 1e-5) << rows << " x " << depth;
    }
  }
}

test::Floats merged(test::Floats values, const MatrixStack& stack, const kernels::TorchProduct* product) {
  Isotropic(serially, IsoVersion::kCurrent, product).apply(values.data(), stack, {});
  return values;
}

// It is a matrix of rank one, with noise of that share of its norm.
test::Floats steep(const MatrixStack& stack, float noise) {
  const test::Floats left = test::random_floats(stack.rows, 1), right = test::random_floats(stack.columns, 2);
  test::Floats values = test::random_floats(stack.numel(), 3);
  const auto scale =
      static_cast<float>(noise * test::norm(test::doubles(left)) * test::norm(test::doubles(right)) / test::norm(test::doubles(values)));
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = scale * values[i] + left[i / stack.columns] * right[i % stack.columns];
  return values;
}

TEST(Bf16Merge, EvenASteepMatrixIsOffByLessThanOneSingularValue) {
  const double one_singular_value = 1 / std::sqrt(200.0);  // It is a share of the norm.
  for (const MatrixStack& stack : {MatrixStack{1, 200, 500}, MatrixStack{1, 500, 200}}) {
    for (const auto& [noise, most] : {std::pair{10.0F, 0.005}, std::pair{0.05F, one_singular_value}}) {
      const test::Floats values = steep(stack, noise);
      const double distance = relative_distance(merged(values, stack, &sim::emulated_product()), merged(values, stack, nullptr));
      EXPECT_GT(distance, 1e-4) << noise;
      EXPECT_LT(distance, most) << noise;
    }
  }
}

TEST(Bf16Merge, AMatrixOfLowRankIsMergedInF32) {
  const MatrixStack stack{1, 200, 500};
  const test::Floats values = steep(stack, 0.001F);
  EXPECT_EQ(merged(values, stack, &sim::emulated_product()), merged(values, stack, nullptr));
}

MergeJob job_of_side(std::int64_t side) {
  const auto numel = static_cast<std::size_t>(side * side);
  test::JobBuilder builder({{test::tensor("w", {side, side})}}, test::Floats(numel, 0.0F));
  builder.settings.merge = MergeKind::kIso;
  builder.job.iso = iso_plan(builder.layout, builder.job.in, builder.settings);
  return builder.add(test::random_floats(numel, 1), 1.0).job;
}

test::Floats weights_of(const MergeResult& result) { return test::floats_of(*result.next->theta); }

TEST(HostMerge, OnlyALargeMatrixLoadsTheProduct) {
  int loads = 0;
  HostMerge host([&] { return ++loads, &sim::emulated_product(); });
  BufferPool pool;
  const MergeJob small = job_of_side(HostMerge::kLeastSide - 1), large = job_of_side(HostMerge::kLeastSide);
  EXPECT_EQ(weights_of(host.merge(small, pool, serially)), weights_of(run_merge(small)));
  EXPECT_EQ(loads, 0);
  const test::Floats found = weights_of(host.merge(large, pool, serially));
  EXPECT_NE(found, weights_of(run_merge(large)));
  EXPECT_EQ(weights_of(host.merge(large, pool, backwards)), found);
  EXPECT_EQ(loads, 1);
}

TEST(HostMerge, AProductThatThrowsCostsNoRoundAndIsNotCalledAgain) {
  static int calls = 0;
  const kernels::TorchProduct product{[](auto, auto, auto, auto, auto, auto, auto, auto, auto, auto, auto) {
                                        ++calls;
                                        throw std::bad_alloc();
                                      },
                                      [](bool) {}};
  std::vector<std::string> warnings;
  HostMerge host([&] { return &product; }, nullptr, [&](const std::string& text) { warnings.push_back(text); });
  BufferPool pool;
  const MergeJob job = job_of_side(HostMerge::kLeastSide);
  const test::Floats expected = weights_of(run_merge(job));
  EXPECT_EQ(weights_of(host.merge(job, pool, serially)), expected);
  EXPECT_GT(std::exchange(calls, 0), 0);
  EXPECT_EQ(weights_of(host.merge(job, pool, serially)), expected);
  EXPECT_EQ(calls, 0);
  ASSERT_EQ(warnings.size(), 1U);
  EXPECT_TRUE(warnings[0].ends_with("it has raised an error")) << warnings[0];
}

}  // namespace
}  // namespace diloco::bf16_merge_test
