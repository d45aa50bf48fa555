#include "diloco/core/rebound.h"

#include <gtest/gtest.h>

#include <array>
#include <cmath>
#include <cstddef>
#include <numbers>

#include "merge/jobs.h"

namespace diloco {
namespace {

// A matrix whose weights all jump between 0 and 1 from round to round.
class SwingingMatrix {
 public:
  // The learners move each weight so far back along the last jump, as a share of the reach. Returns whether that is an overshoot.
  bool overshoots(float back) {
    constexpr std::size_t kSide = 32;
    is_up_ = !is_up_;
    test::JobBuilder builder(Layout{.tensors = {test::tensor("w", {kSide, kSide})}}, test::Floats(kSide * kSide, is_up_ ? 1.0F : 0.0F));
    builder.add(test::Floats(kSide * kSide, is_up_ ? back : -back), 1.0);
    return rebound_.next(builder.job, std::array<std::size_t, 1>{0}, {.so_far = 1.0, .peak = 1.0, .steps = 16.0}).has_value();
  }

  bool ever_overshoots(float back) {
    for (int round = 0; round < 30; ++round) {
      if (overshoots(back)) return true;
    }
    return false;
  }

 private:
  Rebound rebound_;
  bool is_up_ = false;
};

TEST(Rebound, OnlyAFastMovementAgainstTheLastStepsIsAnOvershoot) {
  EXPECT_TRUE(SwingingMatrix().ever_overshoots(0.03F));
  EXPECT_FALSE(SwingingMatrix().ever_overshoots(0.02F));
  EXPECT_FALSE(SwingingMatrix().ever_overshoots(-1.0F));
}

// Whether an overshoot is found within 128 steps, if a step can move a weight by 1. Each weight follows the path from another point on.
bool finds_overshoot(double (*path)(double), int round_steps) {
  constexpr std::size_t kSide = 24;
  const auto steps = static_cast<double>(round_steps);
  Rebound rebound;
  for (int step = 0; step < 128; step += round_steps) {
    test::Floats weights, pseudo_gradient;
    for (std::size_t i = 0; i < kSide * kSide; ++i) {
      const double time = step + static_cast<double>(i % kSide);
      weights.push_back(static_cast<float>(path(time)));
      pseudo_gradient.push_back(static_cast<float>(path(time) - path(time + steps)));
    }
    test::JobBuilder builder(Layout{.tensors = {test::tensor("w", {kSide, kSide})}}, weights);
    builder.add(pseudo_gradient, 1.0);
    if (rebound.next(builder.job, std::array<std::size_t, 1>{0}, {.so_far = steps, .peak = steps, .steps = steps})) return true;
  }
  return false;
}

TEST(Rebound, ShortRoundsDoNotHideASlowSwing) {
  for (const int steps : {1, 2, 4, 8, 16}) {
    EXPECT_TRUE(finds_overshoot([](double time) { return 2.0 * std::sin(2.0 * std::numbers::pi * time / 24.0); }, steps)) << steps;
    EXPECT_FALSE(finds_overshoot([](double time) { return 20.0 * std::exp(-time / 20.0); }, steps)) << steps;
  }
}

TEST(Rebound, OneRoundIsNotEnough) {
  SwingingMatrix matrix;
  EXPECT_FALSE(matrix.ever_overshoots(0.0F));
  EXPECT_FALSE(matrix.overshoots(1.0F));
  EXPECT_TRUE(matrix.overshoots(1.0F));
}

TEST(Rebound, AFastDescentDoesNotHideTheSwingThatFollows) {
  SwingingMatrix matrix;
  EXPECT_FALSE(matrix.ever_overshoots(-1.0F));
  for (int round = 0; round < 3; ++round) EXPECT_FALSE(matrix.overshoots(0.1F));
  EXPECT_TRUE(matrix.overshoots(0.1F));
}

TEST(Rebound, AMatrixThatHasMovedFasterThanTheStrideHasAHigherLimit) {
  SwingingMatrix matrix;
  EXPECT_FALSE(matrix.overshoots(-10.0F));
  EXPECT_FALSE(matrix.ever_overshoots(0.2F));
  EXPECT_TRUE(matrix.ever_overshoots(0.3F));
}

}  // namespace
}  // namespace diloco
