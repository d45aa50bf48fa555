// Orders of an operator, in the virtual cluster with its invariants.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

Ctl set(std::map<std::string, std::string> settings, const std::string& id) { return {id, Order::kSet, std::move(settings), {}, 0.0}; }

TEST(Orders, AnotherOuterLrHoldsFromTheNextMergeOn) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(60.0);
  const CtlReply reply = give_order(cluster, set({{"outer_lr", "1e-6"}}, "a"));
  EXPECT_TRUE(reply.done);
  EXPECT_EQ(reply.text, "outer_lr = 1e-06 (was 1)");
  const auto before = cluster.global_parameters();
  const auto merges = cluster.merges().size();
  cluster.run_until(120.0);
  EXPECT_GT(cluster.merges().size(), merges + 10);
  const auto after = cluster.global_parameters();
  for (std::size_t t = 0; t < before.size(); ++t) {
    for (std::size_t i = 0; i < before[t].size(); ++i) EXPECT_NEAR(after[t][i], before[t][i], 1e-3);
  }
  EXPECT_EQ(status(cluster)["settings"]["outer_lr"], "1e-06");
  expect_sound(cluster);
}

TEST(Orders, AreDoneOnceHoweverOftenTheyCome) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(20.0);
  const auto lines = [&] {
    return std::count_if(cluster.records().begin(), cluster.records().end(),
                         [](const std::string& line) { return line.find("\"event\":\"ctl\"") != std::string::npos; });
  };
  EXPECT_TRUE(give_order(cluster, set({{"outer_lr", "0.5"}}, "a")).done);
  EXPECT_TRUE(give_order(cluster, set({{"outer_lr", "0.7"}}, "b")).done);
  const CtlReply again = give_order(cluster, set({{"outer_lr", "0.5"}}, "a"));  // its answer was lost, say
  EXPECT_TRUE(again.done);
  EXPECT_EQ(again.text, "outer_lr = 0.5 (was 1)");
  EXPECT_EQ(status(cluster)["settings"]["outer_lr"], "0.7");
  EXPECT_EQ(lines(), 2);
  const CtlReply other = give_order(cluster, set({{"outer_lr", "0.9"}}, "a"));
  EXPECT_FALSE(other.done);
  EXPECT_NE(other.text.find("the id 'a' was already used for a different command"), std::string::npos) << other.text;
  EXPECT_EQ(status(cluster)["settings"]["outer_lr"], "0.7");
}

TEST(Orders, ThatMakeNoSenseChangeNothing) {
  auto options = cluster_of({1.0, 1.0});
  options.settings.max_learners = 4;
  Cluster cluster(options);
  cluster.run_until(20.0);
  const auto before = status(cluster)["settings"];
  const struct {
    std::map<std::string, std::string> settings;
    const char* text;
  } table[] = {
      {{{"min_quorum", "5"}}, "min_quorum must be at most max_learners (4), got 5"},
      {{{"min_quorum", "0"}}, "min_quorum must be at least 1, got 0"},
      {{{"outer_lr", "fast"}}, "outer_lr must be a number, got \"fast\""},
      {{{"outer_lr", "0.5"}, {"min_quorum", "9"}}, "min_quorum must be at most max_learners"},  // all or none
      {{{"grace", "fixed"}}, "grace = fixed needs grace_s above 0"},
      {{{"sync_every", "5"}}, "sync_every cannot be changed during a run; expected"},
      {{{"outer_lrr", "1"}}, "did you mean outer_lr?"},
      {{}, "no setting was named"},
  };
  int id = 0;
  for (const auto& [settings, text] : table) {
    const CtlReply reply = give_order(cluster, set(settings, std::to_string(++id)));
    EXPECT_FALSE(reply.done) << text;
    EXPECT_NE(reply.text.find(text), std::string::npos) << reply.text;
  }
  EXPECT_EQ(status(cluster)["settings"], before);
  EXPECT_FALSE(give_order(cluster, {"x", Order::kDrain, {}, "nobody", 1.0}).done);
  EXPECT_FALSE(give_order(cluster, {"y", Order::kReadmit, {}, "nobody", 0.0}).done);
}

TEST(Orders, AQuorumThatHasBecomeImpossibleIsLowered) {
  auto options = cluster_of({1.0, 1.0});
  options.settings.min_quorum = 2;
  Cluster cluster(options);
  cluster.run_until(60.5);
  cluster.kill_learner(1);
  cluster.run_until(100.0);
  const auto stuck = cluster.merges().size();
  cluster.run_until(130.0);
  EXPECT_EQ(cluster.merges().size(), stuck);
  EXPECT_TRUE(give_order(cluster, set({{"min_quorum", "1"}}, "a")).done);
  cluster.run_until(200.0);
  EXPECT_GT(cluster.merges().size(), stuck + 20);
  EXPECT_TRUE(give_order(cluster, set({{"min_quorum", "2"}}, "b")).done);
  cluster.run_until(210.0);
  const auto end = cluster.merges().size();
  cluster.run_until(260.0);
  EXPECT_LE(cluster.merges().size(), end + 1);
  expect_sound(cluster);
}

TEST(Orders, GraceOfAnotherKindTakesItsOwnValuesWithIt) {
  Cluster cluster(cluster_of({1.0, 1.3}));
  cluster.run_until(50.0);
  EXPECT_TRUE(give_order(cluster, set({{"grace", "fixed"}, {"grace_s", "0.25"}}, "a")).done);
  cluster.run_until(120.0);
  EXPECT_TRUE(give_order(cluster, set({{"grace", "none"}}, "b")).done);
  EXPECT_EQ(status(cluster)["settings"]["grace_s"], "0");
  cluster.run_until(180.0);
  EXPECT_EQ(cluster.merges().back().reason == "cap" || cluster.merges().back().reason == "grace_elapsed", false);
}

TEST(Orders, WhilePausedNothingIsMergedAndNothingIsLost) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(60.0);
  EXPECT_TRUE(give_order(cluster, {"a", Order::kPause, {}, {}, 0.0}).done);
  cluster.run_until(65.0);  // open rounds end
  const auto paused = cluster.merges().size();
  cluster.run_until(160.0);  // longer than unmerged work may be carried to a foreign version
  EXPECT_EQ(cluster.merges().size(), paused);
  EXPECT_EQ(status(cluster)["paused"], true);
  EXPECT_NE(std::string(status(cluster)["waiting"]).find("paused"), std::string::npos);
  EXPECT_GT(cluster.steps(0), 155u);
  EXPECT_TRUE(give_order(cluster, {"b", Order::kResume, {}, {}, 0.0}).done);
  cluster.run_until(260.0);
  expect_sound(cluster);
  EXPECT_GT(cluster.merges().size(), paused + 30);
  for (const char* id : {"learner-0", "learner-1"}) EXPECT_GT(cluster.merged_fraction(id), 0.9) << id;
}

TEST(Orders, ALearnerThatInsistsOnWhatTheRunBeganWithMayStillJoin) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(30.0);
  EXPECT_TRUE(give_order(cluster, set({{"outer_lr", "0.5"}}, "a")).done);
  cluster.cut_connections(0);
  cluster.run_until(60.0);
  EXPECT_EQ(cluster.learner(0)->stats().state, "training");
  EXPECT_EQ(cluster.learner(0)->settings().outer_lr, 0.5);  // as the WELCOME said
  expect_sound(cluster);
}

// Whoever finishes has all its tokens merged, whatever it was doing, and the run goes on.
TEST(Finish, TheRestOfTheWorkIsMerged) {
  for (int k = 0; k < 24; ++k) {
    auto options = cluster_of({1.0, 1.3, 0.9});
    options.seed = static_cast<std::uint64_t>(k + 1);
    if (k % 4 == 1) options.settings.min_quorum = 2;
    if (k % 4 == 2) options.learners[1].late_copies = true;
    if (k % 4 == 3) options.bytes_per_s = 4000.0;
    Cluster cluster(options);
    const TimePoint leaves = 50.0 + 0.37 * k;
    cluster.run_until(leaves);
    const std::uint64_t steps = cluster.steps(1);
    finish_learner(cluster, 1, 20.0);
    cluster.run_until(leaves + 60.0);
    expect_sound(cluster);
    EXPECT_EQ(cluster.steps(1), steps);
    EXPECT_DOUBLE_EQ(cluster.merged_fraction("learner-1"), 1.0) << "leaves at " << leaves;
    EXPECT_EQ(cluster.learner(1)->stats().state, "closed");
  }
}

// F099: the last ones leave in mid-window, at different steps, and nobody is there to open a round.
TEST(Finish, WhatTheLastOnesLeaveIsMergedToo) {
  for (const std::uint32_t quorum : {1u, 2u}) {
    auto options = cluster_of({1.0, 1.0});
    options.settings.min_quorum = quorum;
    options.settings.sync_every = 30;
    Cluster cluster(options);
    cluster.run_until(95.5);
    finish_learner(cluster, 0, 20.0);
    cluster.run_until(101.5);
    finish_learner(cluster, 1, 20.0);
    cluster.run_until(130.0);
    expect_sound(cluster);
    EXPECT_DOUBLE_EQ(cluster.merged_fraction("learner-0"), 1.0) << "K " << quorum;
    EXPECT_EQ(status(cluster)["ledger"]["outstanding"], 0);
    // One fragment's round was just when the first one left. It has done its part of the quorum for what the other did since.
    EXPECT_EQ(status(cluster)["ledger"]["in_flight"], 0);
    EXPECT_DOUBLE_EQ(cluster.merged_fraction("learner-1"), 1.0) << "K " << quorum;
  }
}

TEST(Finish, EndsInTimeWhateverTheLinkAndWithoutASyncer) {
  auto options = cluster_of({1.0, 1.0});
  options.learners[1].link = Link{0.01, 0.0, 20.0, 0.0};  // a fragment takes many seconds
  Cluster cluster(options);
  cluster.run_until(60.5);
  finish_learner(cluster, 1, 2.0);
  cluster.run_until(75.0);
  EXPECT_EQ(cluster.learner(1)->stats().state, "closed");
  cluster.kill_syncer();
  cluster.run_until(76.0);
  finish_learner(cluster, 0, 1000.0);
  cluster.run_until(77.0);
  EXPECT_EQ(cluster.learner(0)->stats().state, "closed");
}

TEST(Finish, WithAnyAdoptionAndInLockstepTheAccountAddsUp) {
  for (const char* adopt : {"overwrite", "blend", "lockstep"}) {
    auto options = cluster_of({1.0, 1.1});
    if (std::string(adopt) == "lockstep") options.settings.set("mode", "lockstep");
    else options.settings.set("adopt", adopt);
    Cluster cluster(options);
    cluster.run_until(67.3);
    finish_learner(cluster, 1, 5.0);
    cluster.run_until(140.0);
    expect_sound(cluster);
    EXPECT_EQ(cluster.learner(1)->stats().state, "closed") << adopt;
    EXPECT_GT(merges_with(cluster, "learner-0", 0, 80.0), 2u) << adopt;
  }
}

// The last step falls between a fragment's staging and its scheduled adoption, with its round merged or waiting for the other.
TEST(Finish, InLockstepTheStepsOfTheOverlapAreMergedToo) {
  for (int k = 0; k < 24; ++k) {
    auto options = cluster_of({1.0, 1.0});
    options.settings.set("mode", "lockstep");
    options.settings.overlap_steps = 3;
    Cluster cluster(options);
    const TimePoint leaves = 40.5 + k / 2;
    cluster.run_until(leaves - 3.0);
    if (k % 2 == 1) cluster.freeze_learner(0, true);
    cluster.run_until(leaves);
    finish_learner(cluster, 1, 1.0);
    cluster.run_until(leaves + 1.2);
    if (k % 2 == 1) cluster.freeze_learner(0, false);
    cluster.run_until(leaves + 60.0);
    expect_sound(cluster);
    EXPECT_DOUBLE_EQ(cluster.merged_fraction("learner-1"), 1.0) << k;
  }
}

TEST(Finish, InLockstepAPullForAStepThatNeverComesIsAnswered) {
  for (int k = 0; k < 12; ++k) {
    auto options = cluster_of({0.2, 1.0});  // the first one is ahead, and opens the rounds
    options.settings.set("mode", "lockstep");
    Cluster cluster(options);
    cluster.run_until(40.7 + k);
    finish_learner(cluster, 1, 5.0);
    cluster.run_until(100.0);
    expect_sound(cluster);
    EXPECT_DOUBLE_EQ(cluster.merged_fraction("learner-1"), 1.0) << k;
  }
}

TEST(Finish, ALearnerIsAskedToByAnOrder) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(30.5);
  EXPECT_EQ(cluster.learner(1)->asked_to_finish(), 0.0);
  EXPECT_TRUE(give_order(cluster, {"a", Order::kDrain, {}, "learner-1", 12.5}).done);
  cluster.run_until(31.0);
  EXPECT_EQ(cluster.learner(1)->asked_to_finish(), 12.5);
  EXPECT_EQ(cluster.learner(0)->asked_to_finish(), 0.0);
}

// ---- quarantine ----

TEST(Quarantine, ANormOutOfAllProportionIsRefusedAndTheOthersAreUntouched) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  cluster.run_until(150.0);
  cluster.poison_huge(1);
  cluster.run_until(250.0);
  const auto json = status(cluster);
  EXPECT_GE(json["refused"]["norm"], 1);
  EXPECT_FALSE(json["refused"].contains("nonfinite"));
  for (const auto& tensor : cluster.global_parameters()) {
    for (const float value : tensor) EXPECT_LT(std::abs(value), 10.0f);
  }
  EXPECT_GT(merges_with(cluster, "learner-1", 0, 170.0), 2u);  // it took the global weights again
  expect_sound(cluster);
}

TEST(Quarantine, WhoWasSentAwayComesBackAfterTheTimeOrByOrder) {
  auto options = cluster_of({1.0, 1.0});
  options.settings.readmit_after_s = 50.0;
  options.settings.max_bad_payloads = 1;
  Cluster cluster(options);
  cluster.run_until(60.0);
  const auto send_away = [&] {
    const TimePoint at = cluster.now();
    cluster.poison(1);
    cluster.run_until(at + 15.0);
    ASSERT_TRUE(cluster.rejected(1));
    cluster.start_learner(1);
    cluster.run_until(at + 20.0);
    ASSERT_TRUE(cluster.rejected(1));
    EXPECT_TRUE(status(cluster)["sent_away"].contains("learner-1"));
  };
  send_away();
  EXPECT_NE(cluster.log_lines().back().find("readmit_after_s"), std::string::npos) << cluster.log_lines().back();
  cluster.run_until(cluster.now() + 50.0);
  cluster.start_learner(1);
  cluster.run_until(cluster.now() + 10.0);
  EXPECT_FALSE(cluster.rejected(1));
  send_away();
  EXPECT_TRUE(give_order(cluster, {"r", Order::kReadmit, {}, "learner-1", 0.0}).done);
  cluster.start_learner(1);
  cluster.run_until(cluster.now() + 10.0);
  EXPECT_FALSE(cluster.rejected(1));
  EXPECT_EQ(cluster.learner(1)->stats().state, "training");
}

// ---- the cap ----

TEST(BandwidthCap, HoldsForAllLearnersTogetherAndStarvesNobody) {
  auto options = cluster_of({1.0, 1.0, 1.2}, 12, 6);
  options.layout = small_layout(6, 32, 32);  // 25 kB in f32
  options.settings.chunk_bytes = 1024;
  options.settings.credit_window_bytes = 4096;
  Cluster cluster(options);
  cluster.run_until(60.0);
  EXPECT_TRUE(give_order(cluster, set({{"bandwidth_cap_bytes_per_s", "3000"}}, "a")).done);
  const auto images = [&] { return status(cluster)["downlink"]["images"].get<std::uint64_t>(); };
  const std::uint64_t before = images();
  cluster.run_until(360.0);
  const double bytes = static_cast<double>(images() - before) * 25.3e3 / 6;
  EXPECT_LT(bytes, 3000.0 * 300 * 1.05);
  EXPECT_GT(bytes, 3000.0 * 300 * 0.5);
  for (const char* id : {"learner-0", "learner-1", "learner-2"}) EXPECT_GT(merges_with(cluster, id, 0, 100.0), 2u) << id;
  EXPECT_TRUE(give_order(cluster, set({{"bandwidth_cap_bytes_per_s", "0"}}, "b")).done);
  const std::uint64_t capped = images();
  cluster.run_until(420.0);
  EXPECT_GT(images() - capped, 60u);
}

}  // namespace
}  // namespace diloco::sim
