#include "diloco/lab/failures.h"

#include <cmath>
#include <limits>

#include <gtest/gtest.h>

#include "diloco/base/errors.h"

namespace diloco::lab {
namespace {

constexpr Seconds kHour = 3600.0;

Failures fleet(double chips) {
  Failures f;
  f.chips = chips;
  f.downscale_s = 8.0;
  f.upscale_s = 22.0;
  f.restart_s = 78.0;
  return f;
}

double goodput(const Failures& f, Seconds horizon_s, std::uint64_t seed) {
  return sample_timeline(f, horizon_s, seed).work_s / horizon_s;
}

TEST(LabFailures, TheClosedFormIsTheMeanOfTheSamples) {
  for (const double chips : {75e3, 300e3, 1.2e6, 2.4e6}) {
    for (const bool elastic : {true, false}) {
      Failures f = fleet(chips);
      f.elastic = elastic;
      EXPECT_NEAR(goodput(f, 200 * kHour, 5), expected(f, 200 * kHour).goodput, 0.012) << chips << elastic;
    }
  }
}

// A slice that comes back while nothing else happens stops the learner once: with few chips the loss is rate * (d + u).
TEST(LabFailures, FewChipsLoseTheStopsAndTheSlicesThatAreAway) {
  const Failures f = fleet(1000.0);
  const double rate = f.failures_per_s();
  EXPECT_NEAR(1.0 - expected(f, kHour).training, rate * 30.0, 3e-6);
  EXPECT_NEAR(1.0 - expected(f, kHour).goodput, rate * 30.0 + rate / 4.0 * 600.0, 5e-5);
}

TEST(LabFailures, SpansFollowEachOtherAndAddUp) {
  const Timeline life = sample_timeline(fleet(600e3), 10 * kHour, 3);
  TimePoint at = 0.0;
  Seconds trained = 0.0;
  std::uint64_t stops = 0;
  for (const Span& span : life.spans) {
    EXPECT_EQ(span.from_s, at);
    EXPECT_LT(span.from_s, span.to_s);
    EXPECT_LE(span.slices, life.slices);
    if (span.doing == Doing::kTrains) trained += span.to_s - span.from_s;
    stops += span.doing == Doing::kShrinks;
    at = span.to_s;
  }
  EXPECT_EQ(at, 10 * kHour);
  EXPECT_NEAR(trained, life.trained_s, 1e-6);
  EXPECT_LE(stops, life.failures + 1);  // one may have begun before time 0
  EXPECT_GE(stops, life.failures);
  EXPECT_GT(life.failures, 100u);
}

TEST(LabFailures, TheSameSeedIsTheSameLifeAndAnotherIsAnother) {
  const Failures f = fleet(600e3);
  const auto life = [&](std::uint64_t seed) { return sample_timeline(f, kHour, seed).work_s; };
  EXPECT_EQ(life(1), life(1));
  EXPECT_NE(life(1), life(2));
}

TEST(LabFailures, WithoutReturnsSlicesDecay) {
  Failures f = fleet(150e3);
  f.returns = false;
  const Timeline life = sample_timeline(f, 1000 * kHour, 2);
  EXPECT_LT(life.spans.back().slices, life.slices / 2);
  EXPECT_NEAR(life.work_s / (1000 * kHour), expected(f, 1000 * kHour).goodput, 0.03);
}

TEST(LabFailures, ALearnerWithoutSlicesWaitsForOne) {
  Failures f = fleet(256.0);  // one slice
  f.mtbi_chip_s = 256.0 * 100.0;
  const Timeline life = sample_timeline(f, 1000 * kHour, 2);
  // On average, 100 s of training, 8 s, and then the rest of 600 s without any.
  EXPECT_NEAR(life.work_s / (1000 * kHour), 100.0 / (100.0 + 600.0), 0.01);
  EXPECT_EQ(life.slices, 1u);
}

TEST(LabFailures, TheRepairTimeHasItsMean) {
  Failures f = fleet(150e3);
  f.downscale_s = f.upscale_s = 0.0;  // so that only slices that are away cost anything
  f.repair.mean_s = 6000.0;
  EXPECT_NEAR(goodput(f, 2000 * kHour, 7), expected(f, 2000 * kHour).goodput, 0.003);
}

TEST(LabFailures, ImpossibleOnesAreRefusedWithTheRange) {
  const auto refused = [](auto&& change) {
    Failures f = fleet(1000.0);
    change(f);
    try {
      check(f);
    } catch (const ConfigError& error) {
      return std::string(error.what());
    }
    return std::string("accepted");
  };
  EXPECT_EQ(refused([](Failures& f) { f.downscale_s = -1.0; }), "downscale_s must be at least 0, got -1");
  EXPECT_EQ(refused([](Failures& f) { f.mtbi_chip_s = 0.0; }), "mtbi_chip_s must be above 0, got 0");
  EXPECT_EQ(refused([](Failures& f) { f.chips = 0.0; }), "chips of a learner must be from 1 to 1e9, got 0");
  EXPECT_NE(refused([](Failures& f) { f.upscale_s = std::numeric_limits<double>::infinity(); }), "accepted");
  EXPECT_NE(refused([](Failures& f) { f.slice_chips = 2000.0; }), "accepted");
  EXPECT_NE(refused([](Failures& f) { f.repair.mean_s = std::nan(""); }), "accepted");
}

}  // namespace
}  // namespace diloco::lab
