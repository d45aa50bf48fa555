#include "diloco/core/lengths.h"

#include <gtest/gtest.h>

namespace diloco {
namespace {

constexpr Incarnation kGone = 1, kAlone = 2;
constexpr double kRate = 1e-3;

Length length_of(double norm, double rate = kRate, std::uint64_t from = 0) {
  return {.tensors = {{norm, 1000.0}}, .from = from, .to = from + 10, .rate = rate};
}

// Two fragments, each with one round of a learner that has left, and then some of its successor.
Lengths alone_for(int rounds) {
  Lengths lengths([](Incarnation learner) { return learner == kAlone; });
  for (int round = 0; round <= rounds; ++round) {
    const Incarnation learner = round == 0 ? kGone : kAlone;
    for (FragmentId p = 0; p < 2; ++p) {
      lengths.note(p, learner, length_of(1.0));
      lengths.accept(p, learner);
      lengths.end_round(p);
    }
  }
  return lengths;
}

double excess_of(Lengths& lengths, FragmentId p, const Length& length) {
  lengths.note(p, kAlone, length);
  return lengths.excess(p, kAlone);
}

TEST(Lengths, AJumpOfALearnerAloneIsAnOutlierUnlessItsRateRose) {
  for (const int rounds : {0, 1, 50}) {
    Lengths lengths = alone_for(rounds);
    EXPECT_DOUBLE_EQ(excess_of(lengths, 0, length_of(100.0)), 100.0) << rounds;
    EXPECT_DOUBLE_EQ(excess_of(lengths, 0, length_of(100.0, 100 * kRate)), 0.0) << rounds;
  }
}

TEST(Lengths, AChangeOfTheInnerScaleExplainsAsMuchAsItsFactor) {
  const auto excess_after = [](double rate_scale_before, double norm, double rate_scale) {
    Lengths lengths([](Incarnation) { return true; });
    Length before = length_of(1.0), after = length_of(norm);
    before.rate_scale = rate_scale_before;
    after.rate_scale = rate_scale;
    for (const Incarnation learner : {kGone, kAlone, kGone, kAlone, kGone, kAlone}) {
      lengths.note(0, learner, before);
      lengths.accept(0, learner);
    }
    return excess_of(lengths, 0, after);
  };
  EXPECT_DOUBLE_EQ(excess_after(1.0, 8.0, 1.0), 8.0);
  EXPECT_DOUBLE_EQ(excess_after(1.0, 8.0, 4.0), 0.0);
  EXPECT_DOUBLE_EQ(excess_after(1.0, 32.0, 4.0), 8.0);
  EXPECT_DOUBLE_EQ(excess_after(4.0, 1.0, 1.0), 0.0);  // Its steps were made before the scale fell.
}

TEST(Lengths, OnlyWorkFromAfterARejectionConfirmsAJump) {
  Lengths lengths = alone_for(50);
  ASSERT_GT(excess_of(lengths, 0, length_of(100.0, kRate, 500)), 0.0);
  lengths.reject(0, kAlone);
  lengths.restart(kAlone);
  EXPECT_DOUBLE_EQ(excess_of(lengths, 1, length_of(100.0, kRate, 505)), 100.0);
  EXPECT_DOUBLE_EQ(excess_of(lengths, 1, length_of(100.0, kRate, 510)), 0.0);
}

TEST(Lengths, ASurvivorIsNotHeldToAPeerThatLeftInItsWarmUp) {
  const auto excess_after = [](const std::vector<double>& rates) {
    bool has_left = false;
    Lengths lengths([&has_left](Incarnation learner) { return learner == kAlone || !has_left; });
    for (const double rate : rates) {
      for (const Incarnation learner : {kGone, kAlone}) {
        lengths.note(0, learner, length_of(rate / kRate, rate));
        lengths.accept(0, learner);
      }
      lengths.end_round(0);
    }
    has_left = true;
    return excess_of(lengths, 0, length_of(100.0, 100 * kRate));
  };
  EXPECT_DOUBLE_EQ(excess_after({kRate}), 0.0);
  EXPECT_DOUBLE_EQ(excess_after({kRate / 4, kRate / 2, kRate}), 0.0);
  EXPECT_DOUBLE_EQ(excess_after({kRate, kRate, kRate}), 100.0);
}

Length at_rate(double rate, double peak, std::uint64_t from = 0) {
  Length length = length_of(rate * 300.0, rate, from);
  length.stride = rate;
  length.peak_stride = peak;
  return length;
}

// Two learners have made some rounds at a constant rate.
Lengths with_peer(const bool& peer_is_here, double peak_of_peer, double own_peak) {
  Lengths lengths([&peer_is_here](Incarnation learner) { return learner == kAlone || peer_is_here; });
  for (int round = 0; round < 5; ++round) {
    for (const Incarnation learner : {kGone, kAlone}) {
      lengths.note(0, learner, at_rate(kRate, learner == kAlone ? own_peak : peak_of_peer));
      lengths.accept(0, learner);
    }
    lengths.end_round(0);
  }
  return lengths;
}

TEST(Lengths, TheFirstLearnerToReachAJumpOfTheCommonScheduleIsNoOutlier) {
  for (const bool peer_stays : {true, false}) {
    const auto excess_at = [&](double rate, double peak_of_peer, double own_peak) {
      bool peer_is_here = true;
      Lengths lengths = with_peer(peer_is_here, peak_of_peer, own_peak);
      peer_is_here = peer_stays;
      return excess_of(lengths, 0, at_rate(rate, own_peak));
    };
    EXPECT_DOUBLE_EQ(excess_at(100 * kRate, 200 * kRate, 200 * kRate), 0.0);
    EXPECT_DOUBLE_EQ(excess_at(400 * kRate, 200 * kRate, 200 * kRate), 400.0);
    EXPECT_DOUBLE_EQ(excess_at(100 * kRate, kRate, 200 * kRate), 100.0);
  }
}

TEST(Lengths, ASurvivorIsBelievedInTheEndAlthoughNoRoundOfItsFragmentEnds) {
  bool peer_is_here = true;
  Lengths lengths = with_peer(peer_is_here, 0.0, 0.0);
  peer_is_here = false;
  std::uint64_t rejections = 0;
  for (; rejections < 100 && excess_of(lengths, 0, at_rate(100 * kRate, 0.0, 10 * rejections)) > 0.0; ++rejections) {
    lengths.reject(0, kAlone);
    lengths.restart(kAlone);
  }
  EXPECT_EQ(rejections, 9U);
}

TEST(Lengths, AWarmUpIsUsualWhileTheIntervalsGrow) {
  Lengths lengths([](Incarnation) { return true; });
  lengths.note(0, kGone, length_of(1.0));  // a peer that is still at the start of its warm-up
  lengths.accept(0, kGone);
  for (std::uint64_t step = 1; step <= 128; step *= 2) {
    const auto steps = static_cast<double>(step);
    const Length length{.tensors = {{steps * steps, 1000.0}}, .steps = steps, .from = 10 * step, .to = 20 * step};
    EXPECT_DOUBLE_EQ(excess_of(lengths, 0, length), 0.0) << step;
    lengths.accept(0, kAlone);
  }
}

}  // namespace
}  // namespace diloco
