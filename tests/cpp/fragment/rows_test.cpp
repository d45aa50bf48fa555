// Plans with row ranges: what is split, what stays whole, and where a part's bytes lie.
#include <gtest/gtest.h>

#include <numeric>
#include <set>

#include "diloco/fragment/part.h"
#include "diloco/fragment/plan.h"
#include "fragment/layouts.h"

namespace diloco {
namespace {

using NameSet = std::set<std::string>;

Settings settings_for(std::uint32_t fragments, const char* merge = "rda") {
  Settings settings;
  settings.num_fragments = fragments;
  settings.set("merge", merge);
  return settings;
}

NameSet split_in(const Plan& plan, const Layout& layout) {
  NameSet names;
  for (const Fragment& fragment : plan.fragments) {
    for (const auto& [tensor, rows] : fragment.rows) names.insert(layout.tensors[tensor].name);
  }
  return names;
}

double peak_over_mean(const Plan& plan, const Layout& layout) {
  const std::uint64_t largest = std::ranges::max_element(plan.fragments, {}, &Fragment::numel)->numel;
  return static_cast<double>(largest) * plan.size() / static_cast<double>(layout.numel());
}

Layout with_layers(std::vector<TensorSpec> tensors, int layers, const std::vector<std::int64_t>& shape) {
  for (int i = 0; i < layers; ++i) tensors.push_back(test::tensor(fmt::format("h.{}.weight", i), shape));
  return {std::move(tensors)};
}

TEST(RowRanges, AnAveragedTensorIsSplitBeforeALargerMatrix) {
  const Layout layout = with_layers({test::tensor("embed.weight", {2000, 2048})}, 6, {2048, 2048});
  const Plan plan = make_plan(layout, settings_for(6));
  EXPECT_EQ(split_in(plan, layout), NameSet{"embed.weight"});
  EXPECT_LT(peak_over_mean(plan, layout), 1.001);
}

TEST(RowRanges, AStackIsSplitBeforeAMatrixAndBetweenItsMatrices) {
  const Layout layout = with_layers({test::tensor("experts", {8, 512, 1024})}, 4, {2048, 2048});
  for (const char* merge : {"rda", "iso"}) {
    const Plan plan = make_plan(layout, settings_for(4, merge));
    EXPECT_EQ(split_in(plan, layout), NameSet{"experts"}) << merge;
    EXPECT_LE(peak_over_mean(plan, layout), 1.25) << merge;
  }
}

TEST(RowRanges, OnlyTheMatrixThatBreaksTheBoundIsSplitAndIntoFewBlocks) {
  const Layout layout = with_layers({test::tensor("wide", {16384, 2048})}, 24, {2048, 2048});
  const Plan plan = make_plan(layout, settings_for(8, "iso"));
  EXPECT_EQ(split_in(plan, layout), NameSet{"wide"});
  EXPECT_EQ(std::ranges::count_if(plan.fragments, [](const Fragment& one) { return !one.rows.empty(); }), 2);
}

TEST(RowRanges, EvenPlansSmallTensorsAndOtherFragmentersStayAsTheyAre) {
  const auto is_whole = [](const Layout& layout, const Settings& settings) {
    return make_plan(layout, settings) == make_plan(layout, settings.fragmenter, settings.num_fragments);
  };
  EXPECT_TRUE(is_whole(with_layers({test::tensor("embed.weight", {2400, 2048})}, 3, {2048, 2048}), settings_for(4)));
  EXPECT_TRUE(is_whole(with_layers({test::tensor("embed.weight", {1023, 1024})}, 3, {8, 8}), settings_for(4)));
  EXPECT_TRUE(is_whole(with_layers({test::tensor("wide", {2047, 2048})}, 3, {8, 8}), settings_for(4)));
  EXPECT_TRUE(is_whole(with_layers({test::tensor("embed.weight", {1, 1 << 24})}, 3, {8, 8}), settings_for(4)));
  const Layout uneven = with_layers({test::tensor("embed.weight", {1024, 1024})}, 3, {8, 8});
  Settings settings = settings_for(4);
  EXPECT_FALSE(is_whole(uneven, settings));
  for (const Fragmenter fragmenter : {Fragmenter::kLayer, Fragmenter::kStrided, Fragmenter::kTensor}) {
    settings.fragmenter = fragmenter;
    EXPECT_TRUE(is_whole(uneven, settings));
  }
}

TEST(RowRanges, RandomLargeModelsGetAValidEvenPlanWhateverTheirOrder) {
  std::mt19937_64 engine(7);
  const auto draw = [&](std::int64_t low, std::int64_t high) { return std::uniform_int_distribution<std::int64_t>(low, high)(engine); };
  for (int round = 0; round < 200; ++round) {
    Layout layout;
    for (std::int64_t i = draw(2, 30); i > 0; --i) {
      const std::vector<std::vector<std::int64_t>> shapes = {{draw(0, 99)}, {draw(2048, 50000), 2048}, {draw(2048, 4096), 2048}};
      layout.tensors.push_back(test::tensor(fmt::format("{}.{}", draw(0, 3) == 0 ? "embed" : "h", i), shapes[draw(0, 2)]));
    }
    layout.tensors.push_back(test::tensor("last", {2048, 2048}));
    const Settings settings = settings_for(static_cast<std::uint32_t>(draw(1, 32)));
    const Plan plan = make_plan(layout, settings);
    ASSERT_NO_THROW(check_plan(plan, layout)) << round;
    ASSERT_TRUE(std::ranges::none_of(plan.fragments, [](const Fragment& one) { return one.tensors.empty(); })) << round;
    ASSERT_LE(peak_over_mean(plan, layout), 1.25) << round;
    const Layout other = test::shuffled(layout, engine);
    ASSERT_EQ(first_difference(plan, layout, make_plan(other, settings), other), "") << round;
  }
}

TEST(RowRanges, ARunGoesOnWithThePlanItHasUnlessItsSettingsCannotHaveMadeIt) {
  const Layout layout = with_layers({test::tensor("embed.weight", {4096, 1024})}, 7, {64, 64});
  const Plan split = make_plan(layout, settings_for(4));
  Settings other_rules = settings_for(4);
  other_rules.merge_overrides = "embed=rda";
  ASSERT_NE(make_plan(layout, other_rules), split);
  EXPECT_EQ(resume_plan(layout, split, other_rules), split);
  EXPECT_EQ(resume_plan(layout, {}, settings_for(4)), make_plan(layout, Fragmenter::kBalanced, 4));
  EXPECT_EQ(resume_plan(layout, split, settings_for(5)), make_plan(layout, settings_for(5)));
}

TEST(RowRanges, WhatIsAddedToASplitPlanComesBehindIt) {
  Layout layout = with_layers({test::tensor("embed.weight", {4096, 1024})}, 3, {64, 64});
  const Plan plan = make_plan(layout, settings_for(4));
  layout.tensors.push_back(test::tensor("adapter", {8, 8}));
  const Plan grown = grow_plan(plan, layout, Fragmenter::kBalanced);
  EXPECT_EQ(first_of(grown, 4), plan);
  EXPECT_EQ(grown.fragments.back().tensors, std::vector<std::uint32_t>{4});
}

TEST(RowRanges, RangesMustHaveEveryRowOnce) {
  const Layout layout{{test::tensor("w", {10, 2}), test::tensor("scalar", {})}};
  const auto fault = [&](Rows first, const std::map<std::uint32_t, Rows>& second) {
    return rows_fault({{Fragment{{0}, 0, 0, {{0, first}}}, Fragment{{1, 0}, 0, 0, second}}}, layout);
  };
  EXPECT_EQ(fault({4, 6}, {{0, {0, 4}}}), "");
  EXPECT_EQ(fault({0, 4}, {{0, {4, 5}}}), "rows 9 to 10 of tensor 'w' are in no fragment");
  EXPECT_EQ(fault({0, 4}, {{0, {3, 7}}}), "tensor 'w' has 10 rows; expected a range that begins at row 4, got 7 rows from 3");
  EXPECT_EQ(fault({0, 4}, {{0, {4, 7}}}), "tensor 'w' has 10 rows; expected a range that begins at row 4, got 7 rows from 4");
  EXPECT_EQ(fault({0, 10}, {}), "tensor 'w' is both whole and in row ranges");
  EXPECT_EQ(fault({0, 4}, {{0, {4, 6}}, {1, {0, 1}}}),
            "tensor 'scalar' has 0 rows; expected a range that begins at row 0, got 1 rows from 0");
  EXPECT_EQ(fault({0, 4}, {{0, {4, 6}}, {2, {0, 1}}}), "a fragment has rows of tensor 2, which is not once among its tensors");
}

// Element i of the tensor has the value i. Each rank cuts its payload out of its own memory, as its plan says.
TEST(RowRanges, ThePartsOfARangeAddUpToIt) {
  const Layout layout{{test::tensor("w", {10, 4})}};
  const Plan plan{{Fragment{{0}, 12, 0, {{0, {0, 3}}}}, Fragment{{0}, 28, 0, {{0, {3, 7}}}}}};
  const std::vector<Part> parts = {{Box{{0, 0}, {5, 3}}}, {Box{{0, 3}, {5, 1}}}, {Box{{5, 0}, {5, 4}}}, {Box{{10, 0}, {0, 4}}}};
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const PayloadLayout whole = payload_layout(layout, plan, p, PayloadKind::kAnchor, {});
    std::vector<float> joined(whole.numel, -1.0F), expected(whole.numel);
    for (const Part& part : parts) {
      const Box& box = part[0];
      std::vector<float> held;
      for (std::int64_t i = 0; i < box.shape[0] * box.shape[1]; ++i) {
        const std::int64_t row = box.offset[0] + i / box.shape[1], column = box.offset[1] + i % box.shape[1];
        held.push_back(static_cast<float>(row * 4 + column));
      }
      const PayloadLayout own = payload_layout(layout_of_part(layout, part), plan_of_part(plan, part), p, PayloadKind::kAnchor, {});
      const PartMap map(layout, whole, part);
      ASSERT_EQ(map.bytes(), own.bytes);
      map.scatter(0, std::as_bytes(std::span(held).subspan(own.segments[0].first, own.numel)), reinterpret_cast<std::byte*>(joined.data()));
    }
    std::iota(expected.begin(), expected.end(), static_cast<float>(whole.segments[0].first));
    EXPECT_EQ(joined, expected) << p;
  }
}

}  // namespace
}  // namespace diloco
