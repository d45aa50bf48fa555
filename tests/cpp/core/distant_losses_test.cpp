#include "diloco/core/syncer/distant_losses.h"

#include <gtest/gtest.h>

#include <cmath>
#include <functional>
#include <map>
#include <random>
#include <string>

namespace diloco::syncer_core {
namespace {

using Found = std::map<int, int>;  // by learner, the report with which it was found

// `loss_of` gets the learner, the number of its report, and noise from the standard normal distribution.
Found found_among(int learners, int reports, const std::function<double(int, int, double)>& loss_of) {
  std::mt19937 random(static_cast<unsigned>(learners));
  std::normal_distribution<double> noise;
  DistantLosses losses;
  Found found;
  for (int report = 1; report <= reports; ++report) {
    for (int learner = 0; learner < learners; ++learner) {
      if (!losses.note(std::to_string(learner), loss_of(learner, report, noise(random)))) continue;
      EXPECT_TRUE(found.emplace(learner, report).second);
    }
  }
  return found;
}

TEST(DistantLosses, NamesOnlyTheLearnersThatDiffer) {
  const auto some_at = [](int wrong, double loss) {
    return [=](int learner, int /*report*/, double noise) { return (learner < wrong ? loss : 2.2) + 0.05 * noise; };
  };
  EXPECT_EQ(found_among(4, 99, some_at(1, 7.4)), (Found{{0, 4}}));
  EXPECT_EQ(found_among(4, 99, some_at(1, 0.3)), (Found{{0, 4}}));
  EXPECT_EQ(found_among(4, 99, some_at(2, 7.4)), (Found{{0, 4}, {1, 4}}));
  EXPECT_EQ(found_among(2, 99, some_at(1, 7.4)), (Found{{0, 5}}));
  EXPECT_EQ(found_among(4, 99, some_at(1, 2.5)), Found{});
}

TEST(DistantLosses, FindsALossThatRisesLateInARun) {
  const auto loss_of = [](int learner, int report, double noise) { return (learner == 1 && report > 500 ? 4.0 : 2.2) + 0.05 * noise; };
  EXPECT_EQ(found_among(3, 999, loss_of), (Found{{1, 516}}));
}

TEST(DistantLosses, NoiseAndAFallingLossNameNobody) {
  for (const int learners : {2, 3, 8}) {
    EXPECT_EQ(found_among(learners, 1000, [](int, int, double noise) { return std::exp(3.0 * noise); }), Found{});
    EXPECT_EQ(found_among(learners, 1000, [](int, int, double noise) { return 1e-3 * noise; }), Found{});
    EXPECT_EQ(found_among(learners, 99, [](int learner, int report, double) { return std::exp(0.1 * learner - report); }), Found{});
  }
}

// Returns the learners that are broken, with the first report that shows it.
Found broken_among(int learners, int reports, int steps_in_a_report, const std::function<double(int, int, double)>& loss_of) {
  std::mt19937 random(static_cast<unsigned>(learners));
  std::normal_distribution<double> noise;
  DistantLosses losses;
  Found found;
  for (int report = 1; report <= reports; ++report) {
    for (int learner = 0; learner < learners; ++learner) {
      const std::string id = std::to_string(learner);
      losses.note(id, loss_of(learner, report, noise(random)));
      if (losses.stays_far_above(id, static_cast<std::uint64_t>(report) * steps_in_a_report)) found.emplace(learner, report);
    }
  }
  return found;
}

TEST(DistantLosses, ALearnerIsBrokenIfItStaysSeveralTimesAboveAMajority) {
  const auto some_at = [](int wrong, double loss) {
    return [=](int learner, int report, double noise) { return (learner < wrong && report > 10 ? loss : 2.2) + 0.02 * noise; };
  };
  EXPECT_EQ(broken_among(3, 99, 25, some_at(1, 7.4)), (Found{{0, 18}}));
  EXPECT_EQ(broken_among(3, 99, 1, some_at(1, 7.4)), (Found{{0, 75}}));
  EXPECT_EQ(broken_among(5, 99, 25, some_at(2, 7.4)), (Found{{0, 18}, {1, 18}}));
  EXPECT_EQ(broken_among(2, 99, 25, some_at(1, 7.4)), Found{});
  EXPECT_EQ(broken_among(4, 99, 25, some_at(2, 7.4)), Found{});
  EXPECT_EQ(broken_among(3, 99, 25, some_at(1, 5.0)), Found{});
  EXPECT_EQ(broken_among(3, 99, 25, some_at(1, 0.3)), Found{});
}

TEST(DistantLosses, NoSpikeNoNoiseAndNoLossAroundZeroIsTakenForBroken) {
  const auto with_spikes = [](int learner, int report, double noise) { return (learner == 0 && report % 100 < 50 ? 9 : 2) + 0.02 * noise; };
  EXPECT_EQ(broken_among(3, 999, 1, with_spikes), Found{});
  for (const int learners : {3, 8}) {
    EXPECT_EQ(broken_among(learners, 10000, 25, [](int, int, double noise) { return std::exp(3.0 * noise); }), Found{});
    EXPECT_EQ(broken_among(learners, 10000, 25, [](int, int, double noise) { return 1e-3 * noise; }), Found{});
    EXPECT_EQ(broken_among(learners, 99, 25, [](int learner, int, double noise) { return noise / 99 - (learner == 0 ? 1 : 9); }), Found{});
  }
}

TEST(DistantLosses, AReportThatIsRepeatedCountsOnce) {
  EXPECT_EQ(found_among(3, 99, [](int learner, int, double noise) { return learner == 0 ? 7.4 : 2.2 + 0.05 * noise; }), Found{});
}

}  // namespace
}  // namespace diloco::syncer_core
