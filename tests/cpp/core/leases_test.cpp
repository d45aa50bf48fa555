#include "core/keyed_shard.h"
#include "wire/wire_samples.h"

namespace diloco {
namespace {

struct SiteLeases : ::testing::Test, KeyedShard {
  static constexpr Incarnation kHome = 1, kOslo = 2, kLyon = 3;

  SiteLeases() : KeyedShard("t", {{"heartbeat_timeout_s", "1000"}}) {}
  static std::string prefix_of(Incarnation who) { return who == kHome ? "learner-" : std::to_string(who) + ".learner-"; }
  // Lyon has outlived the syncer if the run has trained.
  void begin(bool trained) {
    for (const Incarnation who : {kHome, kOslo, kLyon}) {
      Hello hello = hello_of(prefix_of(who) + "0");
      if (trained && who == kLyon) hello.adopted = {{1, 5}}, hello.merged_to = {0}, hello.tokens = hello.steps = 100;
      ASSERT_EQ(join({prefix_of(who) + "*"}, who, hello), "");
    }
  }
  LeaseGrant ask(Incarnation who, const Lease& request) { return lease({prefix_of(who) + "*"}, who, request); }
  bool refuses(Incarnation who, const Lease& request) { return ask(who, request).outcome == LeaseGrant::Outcome::kRefused; }
};

TEST_F(SiteLeases, ClaimingEarlierLeasesReplacesNoDataset) {
  begin(false);
  EXPECT_FALSE(refuses(kLyon, lease_of(1000)));
  EXPECT_TRUE(refuses(kOslo, lease_of(999, {}, 1)));
  EXPECT_FALSE(refuses(kLyon, lease_of(1000, {}, 1)));
}

TEST_F(SiteLeases, ASurvivorOutranksANewcomerAndTheFirstSiteOutranksBoth) {
  begin(true);
  EXPECT_FALSE(refuses(kOslo, lease_of(998)));
  EXPECT_FALSE(refuses(kLyon, lease_of(999, {}, 1)));
  EXPECT_FALSE(refuses(kHome, lease_of(1000)));
  EXPECT_TRUE(refuses(kLyon, lease_of(999, {}, 1)));
}

TEST_F(SiteLeases, ALateSurvivorReplacesNoDataset) {
  begin(true);
  ask(kOslo, lease_of(1000));
  now += 31.0;
  EXPECT_TRUE(refuses(kLyon, lease_of(999, {}, 1)));
}

TEST_F(SiteLeases, ASiteCannotUseUpTheNames) {
  begin(false);
  Lease request = lease_of(10);
  for (int number = 0; number <= 16; ++number) {
    request.name = std::to_string(number);
    EXPECT_EQ(refuses(kOslo, request), number == 16);
  }
  EXPECT_FALSE(refuses(kHome, request));
}

TEST_F(SiteLeases, ANewRunBelievesOnlyWhatASiteHasReadItself) {
  begin(false);
  Lease request = lease_of(1000, {0, 900});
  request.own = {700, 900};
  const LeaseGrant grant = ask(kOslo, request);
  EXPECT_TRUE(grant.overrules);
  EXPECT_EQ(grant.read, request.own);
}

TEST_F(SiteLeases, ASitesCheckpointCountsOnlyUntilAWitnessKnowsBetter) {
  begin(true);
  EXPECT_EQ(ask(kOslo, lease_of(1000, {0, 900})).granted, (SpanEdges{900, 904}));
  EXPECT_EQ(ask(kHome, lease_of(1000, {0, 100})).granted, (SpanEdges{100, 104}));
  EXPECT_TRUE(ask(kOslo, lease_of(1000, {0, 900}, 1)).overrules);
  EXPECT_EQ(ask(kOslo, lease_of(1000, {0, 110}, 1)).read, (SpanEdges{0, 110}));
  EXPECT_EQ(ask(kLyon, lease_of(1000, {0, 500}, 1)).read, (SpanEdges{0, 500}));
}

// Every reply must decode, too.
TEST_F(SiteLeases, NoRequestOfASiteEndsTheLeasesOfTheFirst) {
  begin(true);
  wire_test::Random random(5);
  for (int i = 0; i < 500; ++i) {
    Lease request = wire_test::any_lease(random);
    if (i % 4 != 0) request.name = "data";
    if (i % 4 > 1) request.dataset = lease_of(1000).dataset;
    ask(random() % 2 == 0 ? kOslo : kLyon, request);
    ASSERT_FALSE(refuses(kHome, lease_of(1000))) << i;
    now += 0.1;
  }
}

}  // namespace
}  // namespace diloco
