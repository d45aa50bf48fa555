// A syncer that begins with what an earlier life of it has stored.
#include <cstring>

#include "core/shard_harness.h"

namespace diloco::test {
namespace {

// Keeps what a store would, in memory.
struct Store {
  SavedRun run;
  bool open = true;  // false: what comes is not stored any more, as by a disk that lags behind (async)

  explicit Store(ShardHarness& harness) {
    harness.change_shard = [this](std::uint32_t, SyncerCoreOptions& options) {
      options.keeps_state = true;
      if (!run.fragments.empty()) options.saved = std::make_shared<SavedRun>(run);
    };
    harness.store = [this](std::uint32_t, const Persist& version) {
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

Settings with_momentum() {
  Settings settings = short_run();
  settings.outer_optimizer = OuterKind::kNesterov;
  settings.outer_lr = 0.7;
  settings.outer_momentum = 0.5;
  return settings;
}

void wait_for_weights(ShardHarness& run) {
  while (run.status(0)["waiting"].get<std::string>().find("no weights yet") != std::string::npos) run.run_until(run.now() + 0.005);
}

TEST(SavedRun, GoesOnToTheBitWithItsMomentum) {
  ShardHarness run(with_momentum(), 1, 2);
  Store store(run);
  run.start();
  run.run_until(40.0);
  run.kill_shard(0);
  const SavedRun before = store.run;
  EXPECT_GT(before.fragments[0]->round, 0u);
  run.run_until(41.0);
  store.open = false;  // so that what is restored can be looked at
  run.start_shard(0);
  const std::size_t merged = run.merges().size();
  run.run_until(41.1);
  EXPECT_TRUE(same_bits(run.shard(0).newest(0)->theta, before.fragments[0]->state->theta)) << "before learners have it";
  wait_for_weights(run);
  ASSERT_EQ(run.merges().size(), merged) << "a round before all weights are there";
  for (FragmentId p = 0; p < run.shard(0).plan().size(); ++p) {
    const auto state = run.shard(0).fragment(p);
    EXPECT_TRUE(same_bits(state->theta, before.fragments[p]->state->theta)) << "fragment " << p;
    EXPECT_TRUE(same_bits(state->outer_state, before.fragments[p]->state->outer_state)) << "fragment " << p;
    EXPECT_EQ(state->outer_steps, before.fragments[p]->state->outer_steps);
    EXPECT_EQ(state->version.n, before.fragments[p]->state->version.n);
    EXPECT_GT(state->version.epoch, before.epoch);
  }
  EXPECT_EQ(run.lines_with("the global weights are recovered from storage"), 1u);
  run.run_until(100.0);
  EXPECT_GT(run.merges().size(), merged + 10);
  run.expect_sound(run.shard(0).plan());
}

TEST(SavedRun, NewerVersionsComeBackFromAnchorsAndTheMomentumFromTheStore) {
  ShardHarness run(with_momentum(), 1, 2);
  Store store(run);
  run.start();
  run.run_until(30.0);
  store.open = false;
  run.run_until(60.0);
  run.kill_shard(0);
  run.run_until(63.0);
  std::vector<Version> newest;
  for (FragmentId p = 0; p < store.run.fragments.size(); ++p) {
    newest.push_back(std::max(run.learner(0).stats().versions[p], run.learner(1).stats().versions[p]));
    ASSERT_GT(newest[p], store.state(p).version);
  }
  run.start_shard(0);
  wait_for_weights(run);
  for (FragmentId p = 0; p < newest.size(); ++p) {
    const auto state = run.shard(0).fragment(p);
    EXPECT_EQ(state->version.n, newest[p].n);
    EXPECT_FALSE(same_bits(state->theta, store.state(p).theta));
    const float stored = store.state(p).outer_state->f32()[0];
    ASSERT_NE(stored, 0.0f);
    EXPECT_EQ(state->outer_state->f32()[0], stored / static_cast<float>(1 << (newest[p].n - store.state(p).version.n)));
  }
  EXPECT_EQ(run.lines_with("newer than the stored"), newest.size());
  run.run_until(100.0);
  run.expect_sound(run.shard(0).plan());
}

TEST(SavedRun, OutlivesAllLearners) {
  ShardHarness run(short_run(), 1, 2);
  Store store(run);
  run.start();
  run.run_until(40.0);
  run.kill_shard(0);
  run.kill_learner(0);
  run.kill_learner(1);
  const SavedRun before = store.run;
  run.start_shard(0);
  run.start_learner(0);
  run.run_until(50.0);
  for (FragmentId p = 0; p < before.fragments.size(); ++p) {
    EXPECT_GE(run.learner(0).stats().versions[p].n, before.fragments[p]->state->version.n);
  }
  run.expect_sound(run.shard(0).plan());
}

TEST(SavedRun, FirstWeightsAreStoredBeforeAnybodyHasThem) {
  ShardHarness run(short_run(), 1, 2);
  run.change_shard = [](std::uint32_t, SyncerCoreOptions& options) { options.keeps_state = true; };
  std::size_t asked = 0;
  run.store = [&](std::uint32_t, const Persist&) {
    ++asked;
    return false;
  };
  run.start();
  run.run_until(20.0);
  EXPECT_EQ(asked, run.shard(0).plan().size());
  for (const Version& version : run.learner(1).stats().versions) EXPECT_TRUE(version.none());
}

TEST(SavedRun, AnotherModelIsRefused) {
  ShardHarness run(short_run(), 1, 1);
  Store store(run);
  run.start();
  run.run_until(10.0);
  run.kill_shard(0);
  run.kill_learner(0);
  run.shapes.back().shape[0] += 1;
  run.start_shard(0);
  run.start_learner(0);
  run.run_until(20.0);
  ASSERT_EQ(run.ends().size(), 1u);
  EXPECT_NE(run.ends()[0].find("this learner has float32"), std::string::npos) << run.ends()[0];
}

}  // namespace
}  // namespace diloco::test
