// A syncer that begins with what an earlier incarnation of it has stored.
#include <cstring>

#include "sim/clusters.h"

namespace diloco::sim {
namespace {

// Keeps what a store would, in memory.
struct Store {
  SavedRun run;
  bool open = true;  // false: what comes is not stored any more, as by a disk that lags behind (async)

  explicit Store(ClusterOptions& cluster) {
    cluster.keeps_state = true;
    cluster.hooks.change_shard = [this](std::uint32_t, SyncerCoreOptions& options) {
      options.saved = run.fragments.empty() ? nullptr : std::make_shared<SavedRun>(run);
    };
    cluster.hooks.store = [this](std::uint32_t, const Persist& version) {
      if (!open) return true;
      run.model = *version.model;
      run.fragments.resize(run.model.plan.size());
      run.fragments[version.fragment] = version;
      run.epoch = std::max(run.epoch, version.state->version.epoch);
      return true;
    };
  }
  const FragmentState& state(FragmentId p) const { return *run.fragments[p]->state; }
};

bool same_bits(const BufferPtr& a, const BufferPtr& b) {
  return a && b && a->size() == b->size() && std::memcmp(a->data(), b->data(), a->size()) == 0;
}

ClusterOptions with_momentum() {
  ClusterOptions options = short_run(1, 2);
  Settings& settings = options.settings;
  settings.outer_optimizer = OuterKind::kNesterov;
  settings.outer_lr = 0.7;
  settings.outer_momentum = 0.5;
  return options;
}

void wait_for_weights(Cluster& run) {
  while (status(run, 0)["waiting"].get<std::string>().find("no weights yet") != std::string::npos) run.run_until(run.now() + 0.005);
}

TEST(SavedRun, GoesOnToTheBitWithItsMomentum) {
  ClusterOptions options = with_momentum();
  Store store(options);
  Cluster run(options);
  run.run_until(40.0);
  run.kill_syncer(0);
  const SavedRun before = store.run;
  EXPECT_GT(before.fragments[0]->round, 0u);
  run.run_until(41.0);
  store.open = false;  // so that what is restored can be looked at
  run.start_syncer(0);
  const std::size_t merged = run.merges().size();
  run.run_until(41.1);
  EXPECT_TRUE(same_bits(run.syncer(0)->newest(0)->theta, before.fragments[0]->state->theta)) << "before learners have it";
  wait_for_weights(run);
  ASSERT_EQ(run.merges().size(), merged) << "a round before all weights are there";
  for (FragmentId p = 0; p < run.syncer(0)->plan().size(); ++p) {
    const auto state = run.syncer(0)->fragment(p);
    EXPECT_TRUE(same_bits(state->theta, before.fragments[p]->state->theta)) << "fragment " << p;
    EXPECT_TRUE(same_bits(state->outer_state, before.fragments[p]->state->outer_state)) << "fragment " << p;
    EXPECT_EQ(state->outer_steps, before.fragments[p]->state->outer_steps);
    EXPECT_EQ(state->version.n, before.fragments[p]->state->version.n);
    EXPECT_GT(state->version.epoch, before.epoch);
  }
  EXPECT_EQ(lines_with(run, "the global weights are recovered from storage"), 1u);
  run.run_until(100.0);
  EXPECT_GT(run.merges().size(), merged + 10);
  expect_sound(run);
}

TEST(SavedRun, NewerVersionsComeBackFromAnchorsAndTheMomentumFromTheStore) {
  ClusterOptions options = with_momentum();
  Store store(options);
  Cluster run(options);
  run.run_until(30.0);
  store.open = false;
  run.run_until(60.0);
  run.kill_syncer(0);
  run.run_until(63.0);
  std::vector<Version> newest;
  for (FragmentId p = 0; p < store.run.fragments.size(); ++p) {
    newest.push_back(std::max(run.learner(0)->stats().versions[p], run.learner(1)->stats().versions[p]));
    ASSERT_GT(newest[p], store.state(p).version);
  }
  run.start_syncer(0);
  wait_for_weights(run);
  for (FragmentId p = 0; p < newest.size(); ++p) {
    const auto state = run.syncer(0)->fragment(p);
    EXPECT_EQ(state->version.n, newest[p].n);
    EXPECT_FALSE(same_bits(state->theta, store.state(p).theta));
    const float stored = store.state(p).outer_state->f32()[0];
    ASSERT_NE(stored, 0.0f);
    EXPECT_EQ(state->outer_state->f32()[0], stored / static_cast<float>(1 << (newest[p].n - store.state(p).version.n)));
  }
  EXPECT_EQ(lines_with(run, "newer than the stored"), newest.size());
  run.run_until(100.0);
  expect_sound(run);
}

TEST(SavedRun, OutlivesAllLearners) {
  ClusterOptions options = short_run(1, 2);
  Store store(options);
  Cluster run(options);
  run.run_until(40.0);
  run.kill_syncer(0);
  run.kill_learner(0);
  run.kill_learner(1);
  const SavedRun before = store.run;
  run.start_syncer(0);
  run.start_learner(0);
  run.run_until(50.0);
  for (FragmentId p = 0; p < before.fragments.size(); ++p) {
    EXPECT_GE(run.learner(0)->stats().versions[p].n, before.fragments[p]->state->version.n);
  }
  expect_sound(run);
}

TEST(SavedRun, FirstWeightsAreStoredBeforeAnybodyHasThem) {
  ClusterOptions options = short_run(1, 2);
  options.keeps_state = true;
  std::size_t asked = 0;
  options.hooks.store = [&](std::uint32_t, const Persist&) {
    ++asked;
    return false;
  };
  Cluster run(options);
  run.run_until(20.0);
  EXPECT_EQ(asked, run.syncer(0)->plan().size());
  for (const Version& version : run.learner(1)->stats().versions) EXPECT_TRUE(version.none());
}

TEST(SavedRun, AnotherModelIsRefused) {
  ClusterOptions options = short_run(1, 1);
  int lives = 0;
  options.hooks.change_learner = [&](std::size_t, LearnerCoreOptions& learner) { learner.layout.tensors.back().shape[0] += lives++; };
  Store store(options);
  Cluster run(options);
  run.run_until(10.0);
  run.kill_syncer(0);
  run.kill_learner(0);
  run.start_syncer(0);
  run.start_learner(0);
  run.run_until(20.0);
  ASSERT_EQ(ends(run).size(), 1u);
  EXPECT_NE(ends(run)[0].find("this learner has float32"), std::string::npos) << ends(run)[0];
}

}  // namespace
}  // namespace diloco::sim
