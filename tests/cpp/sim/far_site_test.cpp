// The preset auto with one learner beside the syncer, and one behind 96 Mbit/s with a round trip of 300 ms. Bytes are scaled down.
#include <array>

#include "diloco/sim/random.h"
#include "diloco/wire/objects.h"
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

struct FarRun {
  double complete = 0.0, of_link = 0.0;  // the shares of the last rounds that have both learners, and of the link that they use
  Seconds longest_gap_s = 0.0;           // between two rounds, from the start
};

ClusterOptions two_sites(double parameters, Seconds step_s) {
  ClusterOptions options = cluster_of({step_s, step_s});
  options.settings.set("preset", "auto");
  options.merge_s = 0.01;
  options.layout = {};
  for (int i = 0; i < 16; ++i) options.layout.tensors.push_back({"w" + std::to_string(i), {1024, 8}, Dtype::kF32, {}});
  const double scale = static_cast<double>(options.layout.numel()) / parameters, rate = 12e6 * scale;
  options.settings.chunk_bytes = static_cast<std::uint64_t>(scale * (1 << 20)) / 64 * 64;
  options.settings.credit_window_bytes = 8 * options.settings.chunk_bytes;
  options.learners[0].link = Link{0.15, 0.0, rate, rate};
  options.learners[1].link = Link{1e-4};
  options.training.begin = [](std::size_t, Tensors& tensors) {
    for (auto& tensor : tensors) std::ranges::fill(tensor, 1.0F);
  };
  std::vector<float> noise(2UL * 8192);  // Updates that are mostly zeros would take next to nothing on the link.
  for (std::size_t i = 0; i < noise.size(); ++i) noise[i] = 1e-3F * static_cast<float>(unit(mix(i)) - 0.5);
  options.training.step = [noise, draws = std::uint64_t{0}](std::size_t, Tensors& tensors) mutable {
    for (auto& tensor : tensors) {
      const float* moves = &noise[mix(++draws) % 8192];
      for (std::size_t i = 0; i < tensor.size(); ++i) tensor[i] += moves[i];
    }
    return 100;
  };
  return options;
}

FarRun far_run(double parameters, Seconds step_s, TimePoint settled, Seconds measured_s, Seconds merge_s = 0.01) {
  ClusterOptions options = two_sites(parameters, step_s);
  options.merge_s = merge_s;
  const double rate = options.link_of(options.learners[0]).up_bytes_per_s;
  Incarnation far = 0;
  std::uint64_t uploaded = 0;
  options.hooks.change_learner = [&](std::size_t i, LearnerCoreOptions& learner) { far = i == 0 ? learner.incarnation : far; };
  options.hooks.tamper = [&](bool up, std::uint32_t, Header& header, std::string& body) {
    if (!up || header.incarnation != far) return;
    if (header.type == MessageType::kBegin) uploaded += kHeaderBytes + body.size();
    if (header.type == MessageType::kChunk) uploaded += kHeaderBytes + header.payload_bytes;
  };
  Cluster cluster(options);
  cluster.run_until(settled);
  uploaded = 0;
  const auto& merges = cluster.merges();
  const std::size_t before = merges.size();
  cluster.run_until(settled + measured_s);
  expect_sound(cluster);
  FarRun run{.of_link = static_cast<double>(uploaded) / rate / measured_s};
  for (std::size_t i = 1; i < merges.size(); ++i) {
    run.longest_gap_s = std::max(run.longest_gap_s, merges[i].at - merges[i - 1].at);
    if (i >= before && merges[i].members.size() == 2) run.complete += 1.0 / static_cast<double>(merges.size() - before);
  }
  return run;
}

// The far learner starts with the first weights, of which one fragment has had a round when it joins.
TEST(FarSite, JoinsWithoutStoppingTheRoundsAndThenFillsItsLink) {
  const FarRun run = far_run(200e6, 0.4, 150.0, 40.0);
  EXPECT_LT(run.longest_gap_s, 10.0);  // One fragment takes 5 s in f32.
  EXPECT_GT(run.complete, 0.99);
  EXPECT_GT(run.of_link, 0.95);
}

// A merge takes two thirds as long as a transfer.
TEST(FarSite, MergesOverlapWithTheUploadsOfLaterRounds) { EXPECT_GT(far_run(48e6, 0.1, 50.0, 10.0, 0.09).of_link, 0.95); }

TEST(FarSite, CatchesUpAlthoughItsLinkCannotCarryTheSchedule) {
  const FarRun run = far_run(48e6, 0.05, 50.0, 10.0);
  EXPECT_LT(run.longest_gap_s, 5.0);  // The model takes 16 s in f32.
  EXPECT_GT(run.complete, 0.99);
}

// The learner misses the deltas of several syncs, and its last fragments arrive after more steps than the carry limit has.
TEST(FarSite, KeepsItsWorkWhileItCatchesUpAfterAnEvaluation) {
  for (const bool has_own_limit : {false, true}) {
    ClusterOptions options = two_sites(200e6, 0.4);
    if (has_own_limit) options.settings.set("max_carry_steps", "64");
    options.learners[0].pauses = {{150.0, 200.0}};
    Cluster cluster(options);
    cluster.run_until(320.0);
    expect_sound(cluster);
    EXPECT_EQ(cluster.merges().back().members.size(), 2U);
    EXPECT_EQ(logged(cluster, "are not in the model"), has_own_limit);
  }
}

// All learners but the last start late, and wait for the weights as launched ones do.
ClusterOptions joining_at(TimePoint start, ClusterOptions options) {
  for (LearnerSpec& learner : options.learners) {
    learner.stride = 1e-5;
    learner.awaits_weights = &learner != &options.learners.back();
    learner.start_s = learner.awaits_weights ? start : 0.0;
  }
  return options;
}

void expect_all_work_counts(Cluster& cluster) {
  expect_sound(cluster);
  const std::size_t learners = cluster.options().learners.size();
  EXPECT_EQ(cluster.merges().back().members.size(), learners);
  EXPECT_TRUE(std::ranges::all_of(cluster.merges(), [](const MergeRecord& merge) { return merge.reason == "all_present"; }));
  for (std::size_t i = 0; i < learners; ++i) EXPECT_TRUE(cluster.learner(i)->stats().discarded.empty()) << i;
  EXPECT_EQ(std::ranges::count_if(cluster.records(), [](const std::string& line) { return line.find("\"discount\":") != line.npos; }), 0);
}

// The run syncs every two steps when the learner joins. The first link is long for its model, and the last one hardly sets the pace.
TEST(FarSite, ALateJoinerGetsEachFragmentOnceAndBeginsOnTheNewestWeights) {
  for (const auto& [parameters, step_s] : {std::pair{3e6, 0.1}, {12e6, 0.1}, {12e6, 0.4}, {48e6, 0.4}, {200e6, 0.1}}) {
    SCOPED_TRACE(::testing::Message() << parameters << " parameters, steps of " << step_s << " s");
    const Seconds model_s = 4.0 * parameters / 12e6, ready = 3.0 + 1.5 + (parameters < 200e6 ? 1.1 : 1.7) * model_s;
    Cluster cluster(joining_at(3.0, two_sites(parameters, step_s)));
    cluster.run_until(3.0);
    const std::uint64_t before = status(cluster)["downlink"]["images"];
    cluster.run_until(ready);
    EXPECT_GT(cluster.steps(0), 0U);
    cluster.run_until(ready + 10.0 + 0.5 * model_s);
    expect_all_work_counts(cluster);
    EXPECT_LE(status(cluster)["downlink"]["images"], before + 17);  // One may have been sent before the link was timed.
  }
}

// Weights that are spread as trained ones are, since equal ones would take next to nothing on the link.
void begin_with_normal_weights(std::size_t, Tensors& tensors) {
  auto uniform = [draws = std::uint64_t{0}]() mutable { return static_cast<float>(unit(mix(++draws)) - 0.5); };
  for (auto& tensor : tensors) {
    for (float& value : tensor) value = 0.04F * (uniform() + uniform() + uniform());
  }
}

// The scaled chunks of a large model would be too small for zstd, and mostly headers.
ClusterOptions with_real_weights(ClusterOptions options) {
  options.training.begin = begin_with_normal_weights;
  options.framing = false;
  options.settings.chunk_bytes = std::max<std::uint64_t>(options.settings.chunk_bytes, 2048);
  options.settings.credit_window_bytes = 8 * options.settings.chunk_bytes;
  return options;
}

TimePoint first_step_of(Cluster& cluster, std::size_t learner) {
  while ((!cluster.learner(learner) || cluster.steps(learner) == 0) && cluster.now() < 1000.0) cluster.run_until(cluster.now() + 0.05);
  return cluster.now() - cluster.options().learners[learner].step_s;
}

// The link carries the model in bf16 in 5 to 260 steps. The handshake takes four round trips more.
TEST(FarSite, ALateJoinerTrainsAfterOneDownloadInBf16) {
  for (const auto& [parameters, step_s] : {std::pair{30e6, 1.0}, {72e6, 0.5}, {192e6, 0.5}, {390e6, 0.25}}) {
    for (const double steps_before : {10.0, 200.0}) {
      SCOPED_TRACE(::testing::Message() << parameters << " parameters, after " << steps_before << " steps");
      const Seconds start = steps_before * step_s, model_s = 2.0 * parameters / 12e6;
      Cluster cluster(with_real_weights(joining_at(start, two_sites(parameters, step_s))));
      const Seconds took = first_step_of(cluster, 0) - start;
      EXPECT_LT(took, 4 * 0.3 + 1.2 * model_s);
      cluster.run_until(cluster.now() + 40 * step_s + model_s);
      expect_all_work_counts(cluster);
    }
  }
}

TEST(FarSite, TheWarningOfDroppedWorkHasTheTotalOfAllOutages) {
  Cluster cluster(cluster_of({1.0, 1.0}));
  for (const TimePoint start : {50.0, 250.0}) {
    cluster.at(start, [&] { cluster.partition_learner(0, true); });
    cluster.at(start + 100.0, [&] { cluster.partition_learner(0, false); });
  }
  cluster.run_until(450.0);
  const std::uint64_t lost = cluster.learner(0)->stats().discarded.at("carry_limit") / 6 / 100;  // of six fragments, in steps
  ASSERT_GT(lost, 200U);
  ASSERT_EQ(lines_with(cluster, "are not in the model"), 2U);
  const auto last = std::ranges::find_if(cluster.log_lines().rbegin(), cluster.log_lines().rend(),
                                         [](const std::string& line) { return line.find("in all, about ") != line.npos; });
  EXPECT_NEAR(std::stod(last->substr(last->find("about ") + 6)), static_cast<double>(lost), 12.0);
}

// The far site's learner comes so many steps after the first site's, and has the same first weights.
ClusterOptions starting_later(double steps, std::size_t near_learners) {
  ClusterOptions options = two_sites(192e6, 0.5);
  options.learners.resize(1 + near_learners, options.learners.back());
  for (std::size_t i = 0; i < options.learners.size(); ++i) {
    options.learners[i].id = i == 0 ? "far.learner-0" : "learner-" + std::to_string(i);
    options.learners[i].stride = 1e-5;
  }
  options.learners[0].awaits_weights = true;
  options.learners[0].start_s = 0.5 * steps;
  options.hooks.change_shard = [](std::uint32_t, SyncerCoreOptions& shard) { shard.timeline = "a"; };
  options.hooks.change_learner = [](std::size_t, LearnerCoreOptions& learner) { learner.run_id = "a"; };
  return options;
}

// A sync takes far longer than the time after which a learner without steps counts as stalled.
ClusterOptions with_long_syncs() {
  ClusterOptions options = starting_later(2.0, 1);
  for (int i = 16; i < 64; ++i) options.layout.tensors.push_back({"w" + std::to_string(i), {1024, 8}, Dtype::kF32, {}});
  Link link = options.link_of(options.learners[0]);
  link.up_bytes_per_s = link.down_bytes_per_s /= 2.0;
  options.learners[0].link = link;
  return options;
}

void expect_end_within_one_sync(TimePoint end, bool has_budget, bool stays) {
  SCOPED_TRACE(::testing::Message() << "at " << end << " s, budget " << has_budget << ", stays " << stays);
  ClusterOptions options = with_long_syncs();
  if (has_budget) options.settings.max_tokens = static_cast<std::uint64_t>(2 * 100 * (end - 3.0) / 0.5);
  Cluster cluster(options);
  cluster.run_until(end);
  const std::size_t merges = cluster.merges().size(), fragments = cluster.learner(0)->stats().versions.size();
  const Seconds sync_s = cluster.merges().back().at - cluster.merges().at(merges - fragments - 1).at;
  EXPECT_GT(sync_s, 20.0);
  for (std::size_t i = 0; i < 2; ++i) finish_learner(cluster, i, 600.0, stays);
  cluster.run_until(end + 4 * sync_s);
  expect_sound(cluster);
  EXPECT_LE(cluster.merges().size() - merges, fragments);
  EXPECT_NEAR((cluster.merges().back().at - end) / sync_s, 1.0, 0.25);
  EXPECT_EQ(status(cluster)["downlink"]["images"], 0);
  EXPECT_EQ(status(cluster)["ended"] == true, has_budget);
  for (std::size_t i = 0; i < 2; ++i) {
    EXPECT_EQ(cluster.learner(i)->stats().state, "closed") << i;
    EXPECT_EQ(cluster.merged_fraction(options.learners[i].id), 1.0) << i;
  }
}

TEST(FarSite, AnEndOrAStopTakesOneRoundOfEachFragmentAndNoWholeDownload) {
  expect_end_within_one_sync(90.1, false, true);
  expect_end_within_one_sync(97.3, true, true);
  expect_end_within_one_sync(104.2, false, false);
}

// The near learner evaluates before it finishes, so its work is merged while the far one still downloads the deltas with its own.
TEST(FarSite, ALearnerThatHasFinishedGetsTwoDeltasInPlaceOfTheWholeFragment) {
  ClusterOptions options = with_long_syncs();
  options.learners[1].pauses = {{90.0, 1000.0}};
  Cluster cluster(options);
  cluster.run_until(93.0);
  finish_learner(cluster, 0, 600.0, true);
  cluster.run_until(135.0);
  const std::size_t merges = cluster.merges().size();
  finish_learner(cluster, 1, 600.0, true);
  cluster.run_until(400.0);
  expect_sound(cluster);
  EXPECT_GE(cluster.merges().size() - merges, 4U);
  EXPECT_TRUE(learner_anchors(cluster, 0) == cluster.global_parameters());
  EXPECT_EQ(status(cluster)["downlink"]["images"], 0);
}

TEST(FarSite, ASiteThatStartsWithTheRunDownloadsNothing) {
  Cluster cluster(starting_later(10.0, 1));
  EXPECT_LT(first_step_of(cluster, 0), 5.0 + 5 * 0.3);
  cluster.run_until(60.0);
  EXPECT_EQ(status(cluster)["downlink"]["images"], 0);
  expect_all_work_counts(cluster);
}

TEST(FarSite, TwoLearnersWaitWithTheirFirstRoundForASiteWhoseLauncherHasCalled) {
  Cluster cluster(starting_later(10.0, 2));
  cluster.run_until(0.1);
  cluster.syncer()->handle(
      FrameEvent{.peer = 9999, .header = {.type = MessageType::kStatus}, .payload = {}, .admitted_as = "far.learner-*"}, cluster.now());
  cluster.run_until(30.0);
  EXPECT_EQ(cluster.merges().at(0).members.size(), 3U);
  EXPECT_LT(cluster.merges().at(0).clock, 16U);
  EXPECT_EQ(status(cluster)["downlink"]["images"], 0);
}

TEST(FarSite, ADonorIsSlowIfTheModelTakesLongerThanAnInterval) {
  for (const double parameters : {3e6, 48e6}) {
    ClusterOptions options = two_sites(parameters, 0.4);
    Incarnation near = 0;
    options.hooks.change_learner = [&](std::size_t i, LearnerCoreOptions& learner) {
      learner.gives_state = true;
      near = i == 1 ? learner.incarnation : near;
    };
    Cluster cluster(options);
    cluster.run_until(30.0);
    const OutFrame request = request_frame({.caller = near, .name = "donors"});
    std::string answer;
    for (const SyncerAction& action : cluster.syncer()->handle(FrameEvent{9999, request.header, request.payload()}, cluster.now())) {
      const auto* sent = std::get_if<SendTo>(&action);
      if (sent == nullptr || sent->peer != 9999) continue;
      for (const std::byte one : sent->frame.payload()) answer += static_cast<char>(one);
    }
    EXPECT_EQ(nlohmann::json::parse(answer).at(0).at("slow"), parameters > 3e6);
  }
}

TEST(FarSite, TheFirstRoundWaitsForOneIntervalAtMostAndNotForNobody) {
  for (const std::size_t near_learners : {1, 2}) {
    Cluster cluster(starting_later(1000.0, near_learners));
    cluster.run_until(20.0);
    ASSERT_FALSE(cluster.merges().empty());
    EXPECT_EQ(cluster.merges().front().clock, near_learners == 1 ? 16U : 1U);
  }
}

// Sixteen learners with steps of a second reach eight shards through one link of 10 Mbit/s. Requests for the status take the rest of 5 %.
TEST(FarSite, HeartbeatsAndReportsTakeLittleOfASlowLink) {
  constexpr double kLinkBytesPerS = 10e6 / 8, kMeasuredS = 160.0, kEncryption = 35.0;  // ZeroMQ adds that to the header, and to a body
  ClusterOptions options = cluster_of(std::vector(16, 1.0), 16, 8);
  options.settings.set("preset", "auto");
  options.settings.max_tokens = 16UL * 100 * 5000;
  options.layout = small_layout(8);
  options.shards = 8;
  for (LearnerSpec& learner : options.learners) {
    learner.stride = 1e-5;
    learner.jitter = 0.1;
    learner.decay_s = 200.0;
    learner.announces_peak = true;
  }
  std::array<double, 2> shares{};  // down, and up
  options.hooks.tamper = [&](bool up, std::uint32_t, Header& header, std::string& body) {
    if (header.type != MessageType::kHeartbeat && header.type != MessageType::kStep) return;
    shares[up] +=
        (kHeaderBytes + kEncryption + (body.empty() ? 0.0 : kEncryption + static_cast<double>(body.size()))) / kMeasuredS / kLinkBytesPerS;
  };
  Cluster cluster(options);
  cluster.run_until(kMeasuredS);
  expect_sound(cluster);
  EXPECT_LT(shares[0], 0.03);
  EXPECT_LT(shares[1], 0.045);
  EXPECT_FALSE(logged(cluster, "silent for"));
}

// Each of the twelve connections has its share of the first site's link, which carries one sync of one site in eight steps.
TEST(FarSite, ThreeSitesJoinThroughOneFullLink) {
  ClusterOptions options = two_sites(1e6, 0.1);
  const double rate = static_cast<double>(options.layout.numel()) * 4.125 / 8.0 / 0.8 / 12.0;
  options.shards = 4;
  options.learners.back().link = Link{1e-4, 0.0, 1e3 * rate, 1e3 * rate};
  options.learners.insert(options.learners.begin(), 2, options.learners.front());
  for (std::size_t i = 0; i < 3; ++i) {
    options.learners[i].id = "site-" + std::to_string(i) + ".learner-0";
    options.learners[i].link = Link{1e-3, 0.0, rate, rate};
  }
  Cluster cluster(joining_at(2.0, options));
  cluster.run_until(60.0);
  expect_all_work_counts(cluster);
}

}  // namespace
}  // namespace diloco::sim
