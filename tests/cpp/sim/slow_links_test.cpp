// grace = auto on links that are slow for the schedule. A step takes 1 s, and sync_every is 24.
#include <algorithm>
#include <map>
#include <numeric>

#include "sim/clusters.h"

namespace diloco::sim {
namespace {

constexpr TimePoint kSettled = 300.0, kEnd = 900.0;

// An embedding is 30 % of the model. At a `load` of 1 a link needs 24 steps for the model, in either direction.
ClusterOptions on_slow_links(double load, const std::vector<Seconds>& step_times = {1.0, 1.0, 1.0, 1.0}, std::int64_t columns = 100) {
  ClusterOptions options = cluster_of(step_times, 24, 24);
  options.layout.tensors = {{"embed", {360, columns}, Dtype::kF32, {}}};
  for (int i = 0; i < 24; ++i) options.layout.tensors.push_back({"w" + std::to_string(i), {35, columns}, Dtype::kF32, {}});
  options.settings.downlink_dtype = WireDtype::kBf16;
  options.delay_s = 0.1;
  options.bytes_per_s = load > 0.0 ? 2.0 * static_cast<double>(options.layout.numel()) / 24.0 / load : 0.0;
  options.settings.merge = MergeKind::kMean;
  options.light = true;
  for (LearnerSpec& learner : options.learners) learner.jitter = 0.05;
  return options;
}

double share_with(const Cluster& cluster, std::size_t members) {
  double rounds = 0.0, with = 0.0;
  for (const MergeRecord& merge : cluster.merges()) {
    rounds += 1.0;
    with += merge.members.size() >= members ? 1.0 : 0.0;
  }
  return with / rounds;
}

// Between two merges of a fragment.
std::vector<Seconds> intervals(const Cluster& cluster, TimePoint since = kSettled) {
  std::vector<Seconds> all;
  std::map<FragmentId, TimePoint> last;
  for (const MergeRecord& merge : cluster.merges()) {
    if (last[merge.fragment] > since) all.push_back(merge.at - last[merge.fragment]);
    last[merge.fragment] = merge.at;
  }
  return all;
}

Seconds mean_interval(const Cluster& cluster) {
  const auto all = intervals(cluster);
  return std::accumulate(all.begin(), all.end(), 0.0) / static_cast<double>(all.size());
}

std::vector<nlohmann::json> merge_lines(const Cluster& cluster) {
  std::vector<nlohmann::json> lines;
  for (const std::string& text : cluster.records()) {
    if (auto line = nlohmann::json::parse(text); line["event"] == "merge") lines.push_back(std::move(line));
  }
  return lines;
}

void expect_nothing_wasted(Cluster& cluster, std::size_t learners) {
  EXPECT_TRUE(status(cluster)["refused"].empty());
  for (std::size_t i = 0; i < learners; ++i) {
    const LearnerStats stats = cluster.learner(i)->stats();
    EXPECT_TRUE(stats.discarded.empty()) << i;
    EXPECT_LE(stats.contributions_sent - stats.contributions_merged, 8U) << i;  // those in flight
  }
}

TEST(SlowLinks, RoundsAreCompleteAndNothingIsWasted) {
  for (const double load : {0.4, 1.0, 3.0}) {
    SCOPED_TRACE(load);
    Cluster cluster(on_slow_links(load, {1.0, 1.1, 1.25, 1.5}));
    cluster.run_until(kEnd);
    expect_sound(cluster);
    EXPECT_GE(share_with(cluster, 4), 0.98);
    expect_nothing_wasted(cluster, 4);
    EXPECT_FALSE(logged(cluster, "has been due for"));
  }
}

TEST(SlowLinks, EquationThreeStaysSelectableAndLeavesLearnersOut) {
  auto options = on_slow_links(1.0);
  options.settings.grace = Grace::kAdaptive;
  Cluster cluster(options);
  cluster.run_until(kEnd);
  expect_sound(cluster);
  EXPECT_LT(share_with(cluster, 4), 0.5);
}

TEST(SlowLinks, TheIntervalStretchesEvenlyAndOnlyAsFarAsTheLinkNeeds) {
  Cluster fits(on_slow_links(0.4)), stretched(on_slow_links(3.0));
  for (Cluster* cluster : {&fits, &stretched}) cluster->run_until(kEnd);
  EXPECT_NEAR(mean_interval(fits), 24.0, 0.5);
  // 72 s of transfers, and each direction rests while the other one carries the embedding.
  EXPECT_LT(mean_interval(stretched), 72.0 * 1.4);
  const auto [shortest, longest] = std::ranges::minmax(intervals(stretched));
  EXPECT_LT(longest, 1.15 * shortest);
  EXPECT_TRUE(logged(stretched, "instead of sync_every = 24"));
}

TEST(SlowLinks, ARoundLongerThanTheCarryLimitDropsNoWork) {
  auto options = on_slow_links(3.0);
  options.settings.num_fragments = 1;
  Cluster cluster(options);
  cluster.run_until(2 * kEnd);
  expect_sound(cluster);
  EXPECT_GT(mean_interval(cluster), options.settings.carry_limit_steps());
  EXPECT_EQ(share_with(cluster, 4), 1.0);
  expect_nothing_wasted(cluster, 4);
}

TEST(SlowLinks, MissingOneOfThoseLongRoundsDropsNoWork) {
  auto options = on_slow_links(3.0);
  options.settings.num_fragments = 1;
  Cluster cluster(options);
  cluster.run_until(kEnd);
  cluster.partition_learner(0, true);
  const std::size_t before = cluster.merges().size();
  while (cluster.merges().size() == before || cluster.merges().back().members.size() == 4) cluster.run_until(cluster.now() + 1.0);
  cluster.partition_learner(0, false);
  cluster.run_until(2 * kEnd);
  expect_sound(cluster);
  EXPECT_EQ(cluster.merges().back().members.size(), 4U);
  EXPECT_TRUE(cluster.learner(0)->stats().discarded.empty());
}

TEST(SlowLinks, OneSlowLinkOrOneVerySlowLearnerDoesNotSlowTheOthers) {
  auto slow_link = on_slow_links(0.4), slow_steps = on_slow_links(0.4, {1.0, 1.0, 1.0, 30.0});
  slow_link.learners[3].link = Link{0.1, 0.0, slow_link.bytes_per_s / 5, slow_link.bytes_per_s / 5};
  for (const ClusterOptions& options : {slow_link, slow_steps}) {
    Cluster cluster(options);
    cluster.run_until(kEnd);
    expect_sound(cluster);
    EXPECT_NEAR(mean_interval(cluster), 24.0, 0.5);
    EXPECT_GE(share_with(cluster, 3), 0.98);
    EXPECT_GT(cluster.merged_fraction("learner-3"), 0.5);
    EXPECT_TRUE(status(cluster)["refused"].empty());
  }
}

TEST(SlowLinks, AFrozenLearnerIsNotWaitedForAndItsShareIsLeftForIt) {
  Cluster cluster(on_slow_links(0.4));
  cluster.run_until(kSettled);
  const std::size_t before = cluster.merges().size();
  cluster.freeze_learner(3, true);
  cluster.run_until(kSettled + 100.0);
  expect_sound(cluster);
  EXPECT_LT(std::ranges::max(intervals(cluster, kSettled - 24.0)), 24.0 + 6.0);
  // Until it counts as stalled the others take their three quarters of a step, and after that a whole one.
  const auto lines = merge_lines(cluster);
  const auto first = std::find_if(lines.begin() + static_cast<std::ptrdiff_t>(before), lines.end(),
                                  [](const nlohmann::json& line) { return line["members"].size() == 3; });
  ASSERT_NE(first, lines.end());
  EXPECT_NEAR((*first)["share"].get<double>(), 0.75, 0.02);
  EXPECT_EQ(lines.back()["share"], 1.0);
}

TEST(SlowLinks, AJoinerDoesNotHoldUpRoundsWhileItDownloadsTheModel) {
  auto options = on_slow_links(0.6);
  options.learners[3].start_s = kSettled + 50.0;
  Cluster cluster(options);
  cluster.run_until(options.learners[3].start_s);
  const std::size_t before = cluster.merges().size();
  cluster.run_until(options.learners[3].start_s + 0.6 * 24.0);  // the time of its download
  EXPECT_GE(cluster.merges().size() - before, 9U);              // 14 are due, and the embedding may delay some
  cluster.run_until(kEnd);
  expect_sound(cluster);
  // Rounds then pause once, for the versions that have queued behind the download.
  EXPECT_LT(std::ranges::max(intervals(cluster)), 2 * 24.0);
  EXPECT_EQ(cluster.merges().back().members.size(), 4U);
}

// Both directions carry int4. The last learner's link needs 0.8 of the interval for that, and six intervals for the whole model.
ClusterOptions with_one_narrow_link(std::uint32_t fragments, TimePoint start) {
  ClusterOptions options = on_slow_links(0.0);
  options.layout.tensors.clear();
  for (int i = 0; i < 12; ++i) options.layout.tensors.push_back({"w" + std::to_string(i), {16, 256}, Dtype::kF32, {}});
  options.settings.num_fragments = fragments;
  options.settings.wire_dtype = options.settings.downlink_dtype = WireDtype::kInt4;
  const double rate = 4.0 * static_cast<double>(options.layout.numel()) / (6 * 24.0);
  options.bytes_per_s = 8 * rate;
  options.learners[3].link = Link{0.1, 0.0, rate, rate};
  options.learners[3].start_s = start;
  return options;
}

void expect_equal_members_at_the_end(const Cluster& cluster, std::size_t rounds) {
  const auto lines = merge_lines(cluster);
  for (std::size_t i = lines.size() - rounds; i < lines.size(); ++i) {
    ASSERT_EQ(lines[i]["members"].size(), 4U);
    EXPECT_NEAR(lines[i]["members"][3]["weight"].get<double>(), 0.25, 0.03);
  }
}

TEST(SlowLinks, ALearnerThatNeedsTheWholeModelCatchesUpWhileRoundsGoOn) {
  for (const TimePoint start : {0.0, 100.0}) {
    SCOPED_TRACE(start);
    Cluster cluster(with_one_narrow_link(12, start));
    cluster.run_until(kEnd);
    expect_sound(cluster);
    EXPECT_LT(cluster.merges().front().at, 2 * 24.0);
    EXPECT_LT(std::ranges::max(intervals(cluster, 0.0)), 2 * 24.0);
    expect_equal_members_at_the_end(cluster, 24);
    EXPECT_FALSE(logged(cluster, "only a faster link"));
  }
}

TEST(SlowLinks, RoundsPauseOnceForALearnerThatNeedsTheOnlyFragmentWhole) {
  Cluster cluster(with_one_narrow_link(1, 100.0));
  cluster.run_until(kEnd);
  expect_sound(cluster);
  EXPECT_EQ(std::ranges::count_if(intervals(cluster, 0.0), [](Seconds interval) { return interval > 3 * 24.0; }), 1);
  expect_equal_members_at_the_end(cluster, 6);
}

TEST(SlowLinks, ALinkThatIsTooSlowForTheChangesStillGetsEveryFragmentInTurn) {
  auto options = with_one_narrow_link(12, 0.0);
  const double rate = options.bytes_per_s / 16;  // 12 intervals for the whole model
  options.learners[3].link = Link{0.1, 0.0, rate, rate};
  Cluster cluster(options);
  cluster.run_until(kEnd);
  expect_sound(cluster);
  EXPECT_NEAR(mean_interval(cluster), 24.0, 0.5);
  const auto now = status(cluster);
  for (std::size_t p = 0; p < 12; ++p) {
    EXPECT_LE(now["fragments"][p]["version"][1].get<int>() - now["learners"][3]["versions"][p][1].get<int>(), 16) << p;
  }
}

TEST(SlowLinks, LittleMoreIsStagedThanIsSent) {
  for (const double load : {0.0, 1.0, 4.0}) {
    for (const char* setting : {"auto", "adaptive", "arrival", "quorum"}) {
      auto options = on_slow_links(load, {1.0, 1.2, 4.0}, 20);
      const std::string which = setting;
      if (which == "adaptive") options.settings.grace = Grace::kAdaptive;
      if (which == "quorum") options.settings.min_quorum = 3;
      if (which == "arrival") {
        options.settings.trigger = Trigger::kArrival;
        options.settings.grace = Grace::kNone;
      }
      Cluster cluster(options);
      cluster.run_until(kEnd);
      for (std::size_t i = 0; i < 3; ++i) {
        const LearnerStats stats = cluster.learner(i)->stats();
        EXPECT_GT(stats.contributions_sent, 0U);
        EXPECT_LE(2 * stats.copies_staged, 5 * stats.contributions_sent) << which << ", load " << load << ", learner " << i;
      }
    }
  }
}

TEST(SlowMerges, AreReportedWithTheirRemedy) {
  auto options = on_slow_links(0.0);
  options.settings.num_fragments = 1;
  options.merge_s = 30.0;
  Cluster slow(options), quick(on_slow_links(3.0));
  for (Cluster* cluster : {&slow, &quick}) cluster->run_until(kEnd);
  expect_sound(slow);
  EXPECT_TRUE(logged(slow, "the merge cannot keep up"));
  EXPECT_FALSE(logged(slow, "a faster link"));
  EXPECT_GT(status(slow)["timings"]["merge_s_per_sync"], 24.0);
  EXPECT_FALSE(logged(quick, "the merge cannot keep up"));
}

}  // namespace
}  // namespace diloco::sim
