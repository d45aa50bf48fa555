// The isotropic merge in a round. tests/python/syncer/test_iso.py compares the rule with the SVD.
#include "diloco/merge/iso.h"

#include "diloco/base/errors.h"
#include "merge/jobs.h"

namespace diloco {
namespace {

test::Floats isotropic(test::Floats values, const MatrixStack& stack, float gain = 1.0F, float floor = 0.0F) {
  Isotropic(serially).apply(values.data(), stack, {gain, floor});
  return values;
}

test::JobBuilder iso_job(Layout layout, const test::Floats& theta, double gain) {
  test::JobBuilder builder(std::move(layout), theta);
  builder.settings.merge = MergeKind::kIso;
  builder.settings.iso_gain = gain;
  builder.job.use_rda = rda_segments(builder.layout, builder.job.in, builder.settings);
  builder.job.iso = iso_plan(builder.layout, builder.job.in, builder.settings);
  return builder;
}

TEST(Iso, SingularValuesComeCloseToTheirMeanAndTheVectorsStay) {
  const test::Floats flat = isotropic({8, 0, 0, 0, 0, -1, 0, 0, 0, 0, 0.3F, 0}, {1, 3, 4});
  const float mean = (8 + 1 + 0.3F) / 3;
  const test::Floats signs = {1, 0, 0, 0, 0, -1, 0, 0, 0, 0, 1, 0};
  for (std::size_t i = 0; i < flat.size(); ++i) EXPECT_NEAR(flat[i], signs[i] * mean, std::abs(signs[i]) * 0.4 * mean) << i;
}

TEST(Iso, TheLargestDirectionOfASteepMatrixGetsTheFloor) {
  constexpr std::size_t kSide = 64;
  for (const float size : {1e-20F, 1.0F, 1e20F}) {
    test::Floats steep(kSide * kSide, 0.0F);
    for (std::size_t i = 0; i < kSide; ++i) steep[i * kSide + i] = i == 0 ? size : size / 100;
    EXPECT_LT(isotropic(steep, {1, kSide, kSide}, 3.0F)[0], 0.15 * size);
    for (const float floor : {0.5F, 3.0F}) {
      const test::Floats found = isotropic(steep, {1, kSide, kSide}, 3.0F, floor);
      EXPECT_NEAR(found[0] / size, floor, 0.02);
      EXPECT_GT(found.back() / steep.back(), 2.99);
    }
  }
}

TEST(Iso, AMatrixThatStaysAboveTheFloorKeepsItsBits) {
  const test::Floats values = test::random_floats(35, 1);
  EXPECT_EQ(isotropic(values, {1, 7, 5}, 3.0F, 0.5F), isotropic(values, {1, 7, 5}, 3.0F));
}

TEST(Iso, ZeroStaysZeroAndRankOneStaysAsItIs) {
  EXPECT_EQ(isotropic(test::Floats(12, 0.0F), {1, 3, 4}), test::Floats(12, 0.0F));
  const test::Floats rank_one = {1, 2, 3, -2, -4, -6};
  for (const MatrixStack& stack : {MatrixStack{1, 2, 3}, MatrixStack{1, 1, 6}, MatrixStack{1, 6, 1}}) {
    EXPECT_LT(test::distance(isotropic(rank_one, stack), test::doubles(rank_one)), 1e-3);
  }
}

TEST(Iso, TheResultScalesWithTheMatrixFromSubnormalToHuge) {
  const test::Floats values = test::random_floats(35, 1);
  const test::Doubles expected = test::doubles(isotropic(values, {1, 7, 5}));
  for (const int exponent : {-133, -60, 120}) {
    test::Floats scaled = values;
    for (float& value : scaled) value = std::ldexp(value, exponent);
    scaled = isotropic(scaled, {1, 7, 5});
    for (float& value : scaled) value = std::ldexp(value, -exponent);
    EXPECT_LT(test::distance(scaled, expected), 1e-3 * test::norm(expected)) << exponent;
  }
}

TEST(Iso, EachMatrixOfAStackIsTakenAlone) {
  const test::Floats first = test::random_floats(24, 1), last = test::random_floats(24, 2, 1e-4F);
  test::Floats stack(72, 0.0F), expected(72, 0.0F);  // the expert in the middle saw no token
  std::ranges::copy(first, stack.begin());
  std::ranges::copy(last, stack.begin() + 48);
  std::ranges::copy(isotropic(first, {1, 6, 4}), expected.begin());
  std::ranges::copy(isotropic(last, {1, 6, 4}), expected.begin() + 48);
  EXPECT_EQ(isotropic(stack, {3, 6, 4}), expected);
}

TEST(Iso, ShapesBecomeMatrices) {
  const auto sizes = [](const std::vector<std::int64_t>& shape) {
    const MatrixStack stack = MatrixStack::of(shape);
    return std::vector{stack.count, stack.rows, stack.columns};
  };
  using Sizes = std::vector<std::size_t>;
  EXPECT_EQ(sizes({}), (Sizes{1, 1, 1}));
  EXPECT_EQ(sizes({5}), (Sizes{1, 1, 5}));
  EXPECT_EQ(sizes({5, 7}), (Sizes{1, 5, 7}));
  EXPECT_EQ(sizes({8, 5, 16}), (Sizes{8, 5, 16}));
  EXPECT_EQ(sizes({8, 5, 7}), (Sizes{1, 8, 35}));
  EXPECT_EQ(sizes({8, 5, 3, 3}), (Sizes{1, 8, 45}));
  EXPECT_EQ(sizes({8, 3, 32, 32}), (Sizes{1, 8, 3072}));     // a patch embedding
  EXPECT_EQ(sizes({8, 3, 2, 16, 16}), (Sizes{1, 8, 1536}));  // the same for videos
  EXPECT_EQ(sizes({8, 2, 1, 128}), (Sizes{1, 8, 256}));      // a convolution along one axis
  EXPECT_EQ(sizes({8, 2, 32, 128}), (Sizes{16, 32, 128}));   // experts whose two projections are fused
  EXPECT_EQ(sizes({4, 8, 2, 128, 32}), (Sizes{64, 128, 32}));
}

TEST(Iso, ARoundFlattensHiddenMatricesAndAveragesTheRest) {
  const Layout layout = {{test::tensor("bias", {4}), test::tensor("embed", {2, 4}), test::tensor("w", {6, 4})}};
  const test::Floats a = test::random_floats(36, 1), b = test::random_floats(36, 2);
  auto builder = iso_job(layout, test::Floats(36, 0.0F), 2.5);
  builder.add(a, 1.0).add(b, 3.0);
  test::Doubles expected = test::reference_mean({a, b}, {1.0, 3.0});
  std::ranges::copy(isotropic({expected.begin() + 12, expected.end()}, {1, 6, 4}, 2.5F), expected.begin() + 12);
  EXPECT_LT(test::distance(test::merged_from_zero(builder), expected), 1e-4 * test::norm(expected));
}

TEST(Iso, ThinMatricesAreAveragedUnlessARuleNamesThem) {
  auto builder = iso_job({{test::tensor("a", {1, 32}), test::tensor("b", {512, 10}), test::tensor("c", {16, 512})}}, {}, 3.0);
  ASSERT_EQ(builder.job.iso.tensors.size(), 1U);
  EXPECT_TRUE(builder.job.iso.has(2));
  builder.settings.merge_overrides = "^b$=iso";
  EXPECT_TRUE(iso_plan(builder.layout, builder.job.in, builder.settings).has(1));
}

TEST(Iso, TheOrderOfThePartsChangesNoBit) {
  constexpr std::size_t kNumel = std::size_t{40} * 1700;
  auto builder = iso_job({{test::tensor("w", {40, 1700})}}, test::random_floats(kNumel, 3), 2.0);
  builder.add(test::random_floats(kNumel, 1), 1.0).add(test::random_floats(kNumel, 2), 2.0);
  BufferPool pool(0);
  const MergeResult reversed = run_merge(builder.job, pool, [](std::size_t count, const auto& body) {
    while (count > 0) body(--count);
  });
  EXPECT_EQ(test::floats_of(*reversed.next->theta), test::floats_of(*run_merge(builder.job).next->theta));
}

TEST(Iso, AStepThatOverflowsReplacesNothing) {
  auto builder = iso_job({{test::tensor("w", {2, 2})}}, test::Floats(4, 0.0F), 100.0);
  builder.add({1, 0, 0, 1}, 1.0).add({3e38F, 0, 0, 3e38F}, 1.0);
  const MergeResult result = run_merge(builder.job);
  EXPECT_FALSE(result.ok);
  EXPECT_EQ(result.largest_member, 1U);
}

TEST(Iso, ItsGainNeedsIt) {
  Settings settings;
  settings.set("iso_gain", "2");
  EXPECT_THROW(settings.validate(), ConfigError);
  settings.set("merge_overrides", "attn=iso");
  EXPECT_NO_THROW(settings.validate());
}

TEST(ShareOfARound, ScalesEveryMergeRule) {
  for (const char* rule : {"w=mean", "w=rda", "w=iso"}) {
    test::JobBuilder builder({{test::tensor("w", {6, 4})}}, test::Floats(24, 0.0F));
    builder.settings.merge_overrides = rule;
    builder.job.use_rda = rda_segments(builder.layout, builder.job.in, builder.settings);
    builder.job.iso = iso_plan(builder.layout, builder.job.in, builder.settings);
    builder.add(test::random_floats(24, 1), 1.0).add(test::random_floats(24, 2), 2.0);
    test::Doubles expected = test::doubles(test::merged_from_zero(builder));
    for (double& value : expected) value *= 0.25;
    builder.job.share = 0.25;
    EXPECT_LT(test::distance(test::merged_from_zero(builder), expected), 1e-6 * test::norm(expected)) << rule;
    builder.job.share = 0.0;
    EXPECT_THROW(run_merge(builder.job), ConfigError);
  }
}

}  // namespace
}  // namespace diloco
