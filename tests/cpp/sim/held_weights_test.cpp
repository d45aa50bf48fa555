// After a restart of the syncer, a learner downloads nothing that it holds. The invariants compare its anchors with the syncer's image.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

ClusterOptions restartable(const char* downlink, bool keeps_state) {
  ClusterOptions options = short_run(1, 2);
  options.settings.sync_every = 60;
  options.settings.set("downlink_dtype", downlink);
  options.keeps_state = keeps_state;
  options.check_values = true;
  return options;
}

// It falls between two rounds.
void restart_at_rest(Cluster& run) {
  run.run_until(130.0);
  for (const std::size_t before = run.merges().size(); run.merges().size() == before;) run.run_until(run.now() + 0.1);
  run.run_until(run.now() + 2.0);
  run.kill_syncer();
  run.start_syncer();
}

void expect_in_new_epoch(Cluster& run) {
  for (const std::size_t i : {0, 1}) {
    for (const Version& version : run.learner(i)->stats().versions) EXPECT_EQ(version.epoch, run.syncer()->epoch());
  }
  expect_sound(run);
}

TEST(HeldWeights, OnlyLaterRoundsAreSentAfterARestart) {
  for (const bool keeps_state : {false, true}) {
    for (const char* downlink : {"f32", "bf16", "int4"}) {
      SCOPED_TRACE(std::string(downlink) + (keeps_state ? " with state" : ""));
      Cluster run(restartable(downlink, keeps_state));
      restart_at_rest(run);
      const std::size_t before = run.merges().size();
      run.run_until(run.now() + 120.0);
      const std::size_t versions = 2 * (run.merges().size() - before);
      ASSERT_GE(versions, 10U);
      const bool changes = run.options().settings.sends_changes();
      EXPECT_EQ(status(run)["downlink"]["images"], changes ? 0 : versions);
      EXPECT_EQ(lines_with(run, "recovered from storage"), keeps_state ? 1U : 0U);
      expect_in_new_epoch(run);
    }
  }
}

TEST(HeldWeights, ALearnerThatReturnsAfterARoundGetsOnlyItsChange) {
  Cluster run(restartable("int4", true));
  restart_at_rest(run);
  run.freeze_learner(1, true);
  const std::size_t before = run.merges().size();
  run.run_until(run.now() + 30.0);
  ASSERT_GE(run.merges().size(), before + 2);
  run.freeze_learner(1, false);
  run.run_until(run.now() + 60.0);
  EXPECT_EQ(status(run)["downlink"]["images"], 0);
  expect_in_new_epoch(run);
}

TEST(HeldWeights, OtherStoredWeightsOfTheSameVersionAreSentAndThatIsSaid) {
  ClusterOptions options = restartable("int4", true);
  options.hooks.change_shard = [](std::uint32_t, SyncerCoreOptions& shard) {
    if (!shard.saved) return;
    auto saved = std::make_shared<SavedRun>(*shard.saved);
    auto state = std::make_shared<FragmentState>(*saved->fragments[0]->state);
    state->theta = Buffer::make(state->theta->size());
    saved->fragments[0]->state = state;
    shard.saved = saved;
  };
  Cluster run(options);
  restart_at_rest(run);
  run.run_until(run.now() + 60.0);
  EXPECT_EQ(status(run)["downlink"]["images"], 2);
  EXPECT_EQ(lines_with(run, "of fragment 0 again"), 1U);
  expect_in_new_epoch(run);
}

}  // namespace
}  // namespace diloco::sim
