#include "diloco/core/syncer/session.h"

#include <gtest/gtest.h>

namespace diloco::syncer_core {
namespace {

Step report_of(std::uint64_t steps) {
  Step step;
  step.steps = step.clock = steps;
  step.tokens = 100 * steps;
  return step;
}

TEST(StepPace, TheWaitBeforeTheFirstStepIsNotAStepTime) {
  StepPace pace(Hello{}, 0.0);
  pace.on_step(report_of(1), 60.0);
  EXPECT_EQ(pace.step_s(-1.0), -1.0);
  pace.on_step(report_of(3), 64.0);
  EXPECT_EQ(pace.step_s(), 2.0);
  EXPECT_EQ(pace.tokens_per_s(), 50.0);
  EXPECT_EQ(pace.stalls_at(), 74.0);
}

TEST(StepPace, AnOldOrRepeatedReportChangesNothing) {
  StepPace pace(Hello{}, 0.0);
  pace.on_step(report_of(5), 1.0);
  pace.on_step(report_of(5), 2.0);
  pace.on_step(report_of(4), 3.0);
  EXPECT_EQ(std::tuple(pace.steps(), pace.clock(), pace.tokens(), pace.last_step()), std::tuple(5u, 5u, 500u, 1.0));
}

TEST(OpenPulls, ARequestReservesItsBytesUntilItIsClosedOnce) {
  OpenPulls pulls;
  pulls.open(3, {1.0, {1, 7}, 100});
  pulls.open(0, {2.0, {1, 8}, 20});
  EXPECT_FALSE(pulls.has(1) || pulls.has(4));
  EXPECT_EQ(pulls.reserved_bytes(), 120u);
  EXPECT_EQ(pulls.close(3).adopted, (Version{1, 7}));
  EXPECT_THROW(pulls.close(3), std::bad_optional_access);
  EXPECT_EQ(pulls.find(3), nullptr);
  EXPECT_EQ(pulls.reserved_bytes(), 20u);
}

}  // namespace
}  // namespace diloco::syncer_core
