#include "diloco/core/usual_norm.h"

#include <cmath>

#include <gtest/gtest.h>

namespace diloco {
namespace {

TEST(UsualNorm, AllowsARatioToTheMedianAndMoreForMoreSteps) {
  UsualNorm usual;
  for (int i = 0; i < 7; ++i) usual.merged(2.0, 10);
  EXPECT_TRUE(std::isinf(usual.most(10.0, 10)));  // too few to compare with
  usual.merged(1e9, 10);                          // one that was let through does not move the median
  EXPECT_DOUBLE_EQ(usual.most(10.0, 10), 20.0);
  EXPECT_DOUBLE_EQ(usual.most(10.0, 1), 20.0);
  EXPECT_DOUBLE_EQ(usual.most(10.0, 40), 80.0);
  EXPECT_TRUE(std::isinf(usual.most(0.0, 10)));
}

TEST(UsualNorm, FollowsTheLastOnesAndLeavesOutThoseThatChangedNothing) {
  UsualNorm usual;
  for (int i = 0; i < 100; ++i) usual.merged(1.0, 1);
  for (int i = 0; i < 32; ++i) usual.merged(5.0, 1);
  for (int i = 0; i < 100; ++i) usual.merged(0.0, 1);
  EXPECT_DOUBLE_EQ(usual.most(2.0, 1), 10.0);
}

// Learning rates that rise from nothing and fall to nothing again: the default ratio is far from either.
TEST(UsualNorm, AScheduleOfRatesIsNoOutlier) {
  UsualNorm usual;
  constexpr double kDefault = 1e4;
  double nearest = 0.0;
  for (int round = 1; round <= 400; ++round) {
    const int at = round % 200;  // a cosine with restarts, after a warm-up
    const double lr = (round < 20 ? round / 20.0 : 1.0) * (0.5 + 0.5 * std::cos(3.14159 * at / 200.0)) + 1e-9;
    const double most = usual.most(kDefault, 24);
    if (std::isfinite(most)) nearest = std::max(nearest, lr / (most / kDefault));
    ASSERT_LE(lr, most) << round;
    usual.merged(lr, 24);
  }
  EXPECT_LT(nearest, 200.0);
}

}  // namespace
}  // namespace diloco
