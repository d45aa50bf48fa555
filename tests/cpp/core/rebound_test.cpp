#include "diloco/core/rebound.h"

#include <gtest/gtest.h>

#include <array>
#include <cstddef>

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
    return rebound_.next(builder.job, std::array<std::size_t, 1>{0}, {.so_far = 1.0, .peak = 1.0}).has_value();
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

TEST(Rebound, OneRoundIsNotEnough) {
  SwingingMatrix matrix;
  EXPECT_FALSE(matrix.ever_overshoots(0.0F));
  EXPECT_FALSE(matrix.overshoots(1.0F));
  EXPECT_TRUE(matrix.overshoots(1.0F));
}

TEST(Rebound, AMatrixThatHasMovedFasterThanTheStrideHasAHigherLimit) {
  SwingingMatrix matrix;
  EXPECT_FALSE(matrix.overshoots(-10.0F));
  EXPECT_FALSE(matrix.ever_overshoots(0.2F));
  EXPECT_TRUE(matrix.ever_overshoots(0.3F));
}

}  // namespace
}  // namespace diloco
