// The preset auto with one learner beside the syncer, and one behind 96 Mbit/s with a round trip of 300 ms. Bytes are scaled down.
#include "diloco/sim/random.h"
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
  std::vector<float> noise(2 * 8192);  // Updates that are mostly zeros would take next to nothing on the link.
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
