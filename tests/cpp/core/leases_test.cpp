#include "core/keyed_shard.h"
#include "diloco/base/errors.h"
#include "diloco/core/syncer/data_record.h"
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

  std::uint64_t batches = 0;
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

TEST_F(SiteLeases, OtherSamplesAreRefusedUnlessTheyAreRandomOrFew) {
  begin(false);
  const auto with = [](const SampleDigests& digests) {
    Lease request = lease_of(1000);
    request.digests = digests;
    return request;
  };
  ask(kHome, with({1, 2, 3, 4, 5, 6, 7, 8}));
  EXPECT_FALSE(refuses(kOslo, with(SampleDigests(8))));
  EXPECT_FALSE(refuses(kOslo, with({9, 9, 9, 4, 5, 6, 7, 8})));
  EXPECT_NE(ask(kLyon, with({9, 9, 9, 9, 5, 6, 7, 8})).why.find("tokenizer"), std::string::npos);
}

TEST_F(SiteLeases, OtherDataBeginAtTheirStartAndEarlierDataContinue) {
  begin(true);
  ask(kHome, lease_of(1000, {0, 100}));
  Lease other = lease_of(500);
  other.tokens = 1.0;
  EXPECT_EQ(ask(kHome, other).granted, (SpanEdges{0, 4}));
  EXPECT_TRUE(refuses(kOslo, lease_of(1000)));
  EXPECT_EQ(ask(kHome, lease_of(1000)).granted, (SpanEdges{100, 104}));
}

TEST_F(SiteLeases, AFileHasOneReaderAndIsHandedOnWithItsMark) {
  begin(false);
  const auto report = [&](Incarnation who, const SpanEdges& held, std::uint64_t want, const std::vector<Mark>& marks) {
    Lease request{"data", {40, "40 files", DatasetKind::kFiles}, 0.0, want, 0, {}, {}, held};
    request.batches = {{++batches, 0, {}, marks}};
    return ask(who, request);
  };
  report(kHome, {0, 1}, 0, {{0, 0, 7, "state", ""}});
  EXPECT_EQ(report(kOslo, {0, 2}, 0, {}).lost, (SpanEdges{0, 1}));
  EXPECT_EQ(report(kHome, {0, 1}, 0, {{0, 0, 9, "", ""}}).lost, SpanEdges{});
  report(kHome, {}, 0, {{0, 0, 8, "older", ""}});
  const Mark mark = report(kLyon, {}, 1, {}).marks.at(0);
  EXPECT_EQ(std::pair(mark.taken, mark.state), std::pair(std::uint64_t{9}, std::string("state")));

  const auto stored = nlohmann::json::parse(core.data_records()).at("datasets").at(0);
  EXPECT_EQ(syncer_core::DataRecord::from_json(stored).to_json(true), stored);
  EXPECT_EQ(status().at("data").at(0).at("files").dump(), R"([[0,0,9,"",""]])");
}

TEST_F(SiteLeases, AGrantEndsWithAUnitWithItsEpochOrWhereTheLoopEnds) {
  begin(false);
  Lease request = lease_of(20);
  request.unit = 6, request.phase = 1, request.until = 24;
  const auto grant = [&](Incarnation who) { return ask(who, request).granted; };
  EXPECT_EQ(grant(kHome), (SpanEdges{0, 7}));
  request.want = 13;
  EXPECT_EQ(grant(kOslo), (SpanEdges{7, 20}));
  EXPECT_EQ(grant(kLyon), (SpanEdges{20, 24}));
}

TEST_F(SiteLeases, TheNumbersOfALearnerThatStaysAwayGoToTheOthers) {
  begin(false);
  Lease request = lease_of(1000);
  request.until = 500;
  EXPECT_EQ(ask(kOslo, request).granted, (SpanEdges{0, 4}));
  core.handle(PeerGoneEvent{kOslo, "killed"}, now);
  EXPECT_EQ(ask(kHome, request).granted, (SpanEdges{4, 8}));
  now += 29.0;
  EXPECT_EQ(ask(kHome, request).granted, (SpanEdges{4, 8}));
  now += 2.0;
  EXPECT_EQ(ask(kHome, lease_of(1000)).granted, (SpanEdges{4, 8}));  // The long lease of a shuffled loader would stand.
  EXPECT_EQ(ask(kHome, request).granted, (SpanEdges{0, 4}));
}

TEST_F(SiteLeases, TheFirstDecreeOfTheHighestVersionCountsAndIsStored) {
  begin(false);
  const auto tell = [&](Incarnation who, const Decree& decree) {
    Lease request = lease_of(1000);
    request.decree = decree;
    request.batches = {{++batches, 0, {0, 1}}};
    return ask(who, request).decree.text;
  };
  EXPECT_EQ(tell(kHome, {5, "half"}), "");
  EXPECT_EQ(tell(kOslo, {5, "tenth"}), "half");
  EXPECT_EQ(tell(kLyon, {}), "half");
  EXPECT_EQ(tell(kLyon, {5, ""}), "");
  EXPECT_EQ(tell(kOslo, {6, "tenth"}), "");
  EXPECT_EQ(syncer_core::DataRecord::from_json(nlohmann::json::parse(core.data_records()).at("datasets").at(0)).decree.text, "tenth");
}

TEST(StoredPositions, ALaterFormatIsRefused) {
  SyncerCoreOptions options;
  options.random = std::mt19937_64(1);
  options.saved = std::make_shared<SavedRun>(SavedRun{0, {}, {}, R"({"format":2,"datasets":[]})"});
  EXPECT_THROW(SyncerCore{options}, ConfigError);
}

TEST(SampleSpans, SubtractLikeSets) {
  const auto spans_of = [](unsigned bits) {
    syncer_core::SampleSpans spans;
    for (unsigned at = 0; at < 7; ++at) spans.add(at, at + ((bits >> at) & 1));
    return spans;
  };
  for (unsigned a = 0; a < 128; ++a) {
    EXPECT_EQ(spans_of(a).contains(3), (a & 8) != 0);
    for (unsigned b = 0; b < 128; ++b) ASSERT_EQ(spans_of(a).without(spans_of(b)).edges(), spans_of(a & ~b).edges());
  }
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
