#include "diloco/core/liveness.h"

#include <gtest/gtest.h>

#include <array>
#include <random>

namespace diloco {
namespace {

// F075: after an outage of some length their attempts are spread over a second.
TEST(BackOff, SpreadsFiveHundredLearnersAndIsBounded) {
  std::mt19937_64 random(1);
  std::array<int, 10> by_tenth{};
  for (unsigned learner = 0; learner < 500; ++learner) {
    const Seconds wait = back_off_s(5 + learner, random());
    ASSERT_GE(wait, 1.0);
    ASSERT_LT(wait, 2.0);
    ++by_tenth[static_cast<std::size_t>(10 * (wait - 1.0))];
  }
  for (const int learners : by_tenth) EXPECT_LT(learners, 100);
  EXPECT_LE(back_off_s(0, random()), 0.1);
}

}  // namespace
}  // namespace diloco
