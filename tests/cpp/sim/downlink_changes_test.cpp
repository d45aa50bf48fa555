// Compressed downlink: a learner follows changes, and whoever has missed one is sent the whole. That all who have adopted a
// version hold the same to the bit is looked at by the invariants, at every adoption.
#include "sim/clusters.h"

namespace diloco::sim {
namespace {

ClusterOptions compressed(WireDtype downlink, std::uint32_t shards, std::size_t learners) {
  ClusterOptions options = short_run(shards, learners);
  options.settings.downlink_dtype = downlink;
  return options;
}

struct Sent {
  std::uint64_t images = 0, changes = 0;
};
Sent sent(Cluster& run, std::uint32_t shard = 0) {
  const auto downlink = status(run, shard)["downlink"];
  return {downlink["images"], downlink["changes"]};
}

class Changes : public ::testing::TestWithParam<std::tuple<WireDtype, std::uint32_t>> {};

TEST_P(Changes, WhoIsUpToDateFollowsThemAndNobodyElse) {
  const auto [downlink, shards] = GetParam();
  Cluster run(compressed(downlink, shards, 3));
  run.run_until(200.0);
  Sent before;
  for (std::uint32_t s = 0; s < shards; ++s) {
    before.images += sent(run, s).images;
    before.changes += sent(run, s).changes;
  }
  EXPECT_GT(before.changes, 20 * 6u);
  EXPECT_LT(before.images, 3 * 6 * 3u) << "the first versions of three learners, and what came while they were on their way";
  run.kill_learner(2);
  run.run_until(230.0);
  run.start_learner(2);  // with nothing: everything whole
  run.run_until(300.0);
  Sent after;
  for (std::uint32_t s = 0; s < shards; ++s) {
    after.images += sent(run, s).images;
    after.changes += sent(run, s).changes;
  }
  EXPECT_GE(after.images, before.images + 6);
  EXPECT_GT(after.changes, before.changes);
  expect_sound(run);
}

INSTANTIATE_TEST_SUITE_P(Codecs, Changes,
                         ::testing::Combine(::testing::Values(WireDtype::kInt8, WireDtype::kInt4),
                                            ::testing::Values(1u, 2u)));

TEST(Changes, AnUncompressedDownlinkSendsNone) {
  Cluster run(compressed(WireDtype::kBf16, 1, 2));
  run.run_until(100.0);
  EXPECT_EQ(sent(run).changes, 0u);
  EXPECT_GT(sent(run).images, 0u);
}

// With a syncer that loses its state, the weights that learners hold are the shadow: everything goes on from there.
TEST(Changes, ASyncerWithoutStateTakesTheShadowBack) {
  Cluster run(compressed(WireDtype::kInt4, 1, 3));
  run.run_until(100.0);
  run.kill_syncer(0);
  run.run_until(110.0);
  run.start_syncer(0);
  run.run_until(200.0);
  EXPECT_GT(lines_with(run, "the global weights are recovered"), 0u);
  EXPECT_GT(sent(run).changes, 6u);
  expect_sound(run);
}

// What no syncer of ours does: a change to another version than the learner holds. Added to what it holds it would be wrong
// for ever, so it is not taken, and the learner introduces itself again.
TEST(Changes, OneToAnotherVersionIsNotTaken) {
  ClusterOptions options = compressed(WireDtype::kInt8, 1, 2);
  std::uint64_t changes = 0, forged = 0;
  options.hooks.tamper = [&](bool to_syncer, std::uint32_t, Header& header, std::string& body) {
    if (to_syncer || header.type != MessageType::kBegin) return;
    std::string why;
    auto begin = decode_begin(std::as_bytes(std::span(body)), &why);
    ASSERT_TRUE(begin) << why;
    if (begin->kind != PayloadKind::kChange || ++changes % 10 != 0) return;
    ++forged;
    begin->previous.n += forged % 2 ? 1 : -1;
    body = encode(*begin);
  };
  Cluster run(options);
  run.run_until(200.0);
  EXPECT_GT(forged, 2u);
  EXPECT_EQ(lines_with(run, "a change to version"), forged);
  EXPECT_GT(run.learner(0)->stats().reconnects + run.learner(1)->stats().reconnects, 2u);
  EXPECT_GT(sent(run).changes, 10 * forged / 2);
  expect_sound(run);
}

// Nor are changes taken where the settings say that there are none.
TEST(Changes, OneThatNobodyAskedForIsAViolation) {
  ClusterOptions options = compressed(WireDtype::kF32, 1, 1);
  options.hooks.tamper = [&](bool to_syncer, std::uint32_t, Header& header, std::string& body) {
    if (to_syncer || header.type != MessageType::kBegin) return;
    std::string why;
    auto begin = decode_begin(std::as_bytes(std::span(body)), &why);
    begin->kind = PayloadKind::kChange;
    body = encode(*begin);
  };
  Cluster run(options);
  run.run_until(20.0);
  EXPECT_GT(lines_with(run, "sent a bad BEGIN: not a version of the weights"), 0u);
  EXPECT_EQ(run.learner(0)->stats().adoptions, 0u);
}

}  // namespace
}  // namespace diloco::sim
