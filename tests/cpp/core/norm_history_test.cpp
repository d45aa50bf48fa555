#include "diloco/core/norm_history.h"

#include <gtest/gtest.h>

namespace diloco {
namespace {

constexpr Incarnation kGone = 1, kAlone = 2;
constexpr double kRate = 1e-3;

UpdateNorm update_of(double norm, double rate = kRate, std::uint64_t from = 0) {
  return {.tensors = {{norm, 1000.0}}, .from = from, .to = from + 10, .rate = rate};
}

// Two fragments, each with one round of a learner that has left, and then some of its successor.
NormHistory alone_for(int rounds) {
  NormHistory history([](Incarnation learner) { return learner == kAlone; });
  for (int round = 0; round <= rounds; ++round) {
    const Incarnation learner = round == 0 ? kGone : kAlone;
    for (FragmentId p = 0; p < 2; ++p) {
      history.note(p, learner, update_of(1.0));
      history.accept(p, learner);
      history.end_round(p);
    }
  }
  return history;
}

double excess_of(NormHistory& history, FragmentId p, const UpdateNorm& update) {
  history.note(p, kAlone, update);
  return history.excess(p, kAlone);
}

TEST(NormHistory, AJumpOfALearnerAloneIsAnOutlierUnlessItsRateRose) {
  for (const int rounds : {0, 1, 50}) {
    NormHistory history = alone_for(rounds);
    EXPECT_DOUBLE_EQ(excess_of(history, 0, update_of(100.0)), 100.0) << rounds;
    EXPECT_DOUBLE_EQ(excess_of(history, 0, update_of(100.0, 100 * kRate)), 0.0) << rounds;
  }
}

TEST(NormHistory, AChangeOfTheInnerScaleExplainsAsMuchAsItsFactor) {
  const auto excess_after = [](double rate_scale_before, double norm, double rate_scale) {
    NormHistory history([](Incarnation) { return true; });
    UpdateNorm before = update_of(1.0), after = update_of(norm);
    before.rate_scale = rate_scale_before;
    after.rate_scale = rate_scale;
    for (const Incarnation learner : {kGone, kAlone, kGone, kAlone, kGone, kAlone}) {
      history.note(0, learner, before);
      history.accept(0, learner);
    }
    return excess_of(history, 0, after);
  };
  EXPECT_DOUBLE_EQ(excess_after(1.0, 8.0, 1.0), 8.0);
  EXPECT_DOUBLE_EQ(excess_after(1.0, 8.0, 4.0), 0.0);
  EXPECT_DOUBLE_EQ(excess_after(1.0, 32.0, 4.0), 8.0);
  EXPECT_DOUBLE_EQ(excess_after(4.0, 1.0, 1.0), 0.0);  // Its steps were made before the scale fell.
}

TEST(NormHistory, OnlyWorkFromAfterARejectionConfirmsAJump) {
  NormHistory history = alone_for(50);
  ASSERT_GT(excess_of(history, 0, update_of(100.0, kRate, 500)), 0.0);
  history.reject(0, kAlone);
  history.restart(kAlone);
  EXPECT_DOUBLE_EQ(excess_of(history, 1, update_of(100.0, kRate, 505)), 100.0);
  EXPECT_DOUBLE_EQ(excess_of(history, 1, update_of(100.0, kRate, 510)), 0.0);
}

TEST(NormHistory, ASurvivorIsNotHeldToAPeerThatLeftInItsWarmUp) {
  const auto excess_after = [](const std::vector<double>& rates) {
    bool has_left = false;
    NormHistory history([&has_left](Incarnation learner) { return learner == kAlone || !has_left; });
    for (const double rate : rates) {
      for (const Incarnation learner : {kGone, kAlone}) {
        history.note(0, learner, update_of(rate / kRate, rate));
        history.accept(0, learner);
      }
      history.end_round(0);
    }
    has_left = true;
    return excess_of(history, 0, update_of(100.0, 100 * kRate));
  };
  EXPECT_DOUBLE_EQ(excess_after({kRate}), 0.0);
  EXPECT_DOUBLE_EQ(excess_after({kRate / 4, kRate / 2, kRate}), 0.0);
  EXPECT_DOUBLE_EQ(excess_after({kRate, kRate, kRate}), 100.0);
}

UpdateNorm at_rate(double rate, double peak, std::uint64_t from = 0) {
  UpdateNorm update = update_of(rate * 300.0, rate, from);
  update.stride = rate;
  update.peak_stride = peak;
  return update;
}

// Two learners have made some rounds at a constant rate.
NormHistory with_peer(const bool& peer_is_here, double peak_of_peer, double own_peak) {
  NormHistory history([&peer_is_here](Incarnation learner) { return learner == kAlone || peer_is_here; });
  for (int round = 0; round < 5; ++round) {
    for (const Incarnation learner : {kGone, kAlone}) {
      history.note(0, learner, at_rate(kRate, learner == kAlone ? own_peak : peak_of_peer));
      history.accept(0, learner);
    }
    history.end_round(0);
  }
  return history;
}

TEST(NormHistory, TheFirstLearnerToReachAJumpOfTheCommonScheduleIsNoOutlier) {
  for (const bool peer_stays : {true, false}) {
    const auto excess_at = [&](double rate, double peak_of_peer, double own_peak) {
      bool peer_is_here = true;
      NormHistory history = with_peer(peer_is_here, peak_of_peer, own_peak);
      peer_is_here = peer_stays;
      return excess_of(history, 0, at_rate(rate, own_peak));
    };
    EXPECT_DOUBLE_EQ(excess_at(100 * kRate, 200 * kRate, 200 * kRate), 0.0);
    EXPECT_DOUBLE_EQ(excess_at(400 * kRate, 200 * kRate, 200 * kRate), 400.0);
    EXPECT_DOUBLE_EQ(excess_at(100 * kRate, kRate, 200 * kRate), 100.0);
  }
}

TEST(NormHistory, ASurvivorIsBelievedInTheEndAlthoughNoRoundOfItsFragmentEnds) {
  bool peer_is_here = true;
  NormHistory history = with_peer(peer_is_here, 0.0, 0.0);
  peer_is_here = false;
  std::uint64_t rejections = 0;
  for (; rejections < 100 && excess_of(history, 0, at_rate(100 * kRate, 0.0, 10 * rejections)) > 0.0; ++rejections) {
    history.reject(0, kAlone);
    history.restart(kAlone);
  }
  EXPECT_EQ(rejections, 9U);
}

TEST(NormHistory, AWarmUpIsUsualWhileTheIntervalsGrow) {
  NormHistory history([](Incarnation) { return true; });
  history.note(0, kGone, update_of(1.0));  // a peer that is still at the start of its warm-up
  history.accept(0, kGone);
  for (std::uint64_t step = 1; step <= 128; step *= 2) {
    const auto steps = static_cast<double>(step);
    const UpdateNorm update{.tensors = {{steps * steps, 1000.0}}, .steps = steps, .from = 10 * step, .to = 20 * step};
    EXPECT_DOUBLE_EQ(excess_of(history, 0, update), 0.0) << step;
    history.accept(0, kAlone);
  }
}

}  // namespace
}  // namespace diloco
