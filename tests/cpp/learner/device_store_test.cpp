// A store that writes copies later, as a device does: what a boundary begins ends at the next one, and in lockstep at once.
#include <gtest/gtest.h>

#include <thread>

#include "learner/net_test.h"
#include "learner/ring_store.h"

namespace diloco {
namespace {

using namespace testing;

struct LateBowl : Bowl {
  explicit LateBowl(float target_value, bool with_kernels = true)
      : Bowl(target_value), late(std::make_shared<RingStore>(bowl_shapes(), 8, with_kernels)) { store = late; }
  std::shared_ptr<RingStore> late;
};

using LateCopies = NetTest;
DILOCO_OVER_BOTH_NETS(LateCopies);

TEST_P(LateCopies, EndAtTheNextBoundaryAndAreMerged) {
  SyncerOptions options;
  options.settings = small_settings();
  options.settings.min_quorum = 1;
  const auto syncer = net.syncer(options);
  LateBowl late(1.0f, /*with_kernels=*/false);  // then every slab that is gathered is downloaded
  Bowl plain(1.0f);
  const auto one = net.learner(syncer->endpoint(), named("late"), late.store);
  const auto two = net.learner(syncer->endpoint(), named("plain"), plain.store);
  ASSERT_TRUE(one->join(20));
  ASSERT_TRUE(two->join(20));
  ASSERT_TRUE(train_until(*one, late, 0.05f, [&] {
    plain.step(0.05f);
    two->boundary({1});
    return late.late->corrected > 0 && one->stats().contributions_merged >= 6 && two->stats().contributions_merged >= 6;
  }));
  const std::size_t before = late.late->gathered;
  ASSERT_TRUE(train_until(*one, late, 0.0f, [&] { return late.late->gathered > before; }));
  one->close(5);  // in the middle of one
  EXPECT_EQ(late.late->gathered, late.late->downloaded);
  two->close(5);
}

TEST_P(LateCopies, ThatFailDoNotKeepTheLearnerFromClosing) {
  SyncerOptions options;
  options.settings = small_settings();
  options.settings.min_quorum = 1;
  const auto syncer = net.syncer(options);
  LateBowl late(1.0f, /*with_kernels=*/false);
  const auto one = net.learner(syncer->endpoint(), named("late"), late.store);
  ASSERT_TRUE(one->join(20));
  late.late->lost = true;
  EXPECT_THROW(train_until(*one, late, 0.05f, [] { return false; }), std::runtime_error);
  ::testing::internal::CaptureStderr();
  one->close(0);
  const std::string said = ::testing::internal::GetCapturedStderr();
  EXPECT_TRUE(said.find("[device-failed]") != std::string::npos) << said;
}

TEST_P(LateCopies, EndAtOnceWhereABoundaryAnswers) {
  std::vector<std::vector<std::vector<float>>> results;
  for (const bool is_late : {false, true}) {
    SyncerOptions options;
    options.settings = small_settings();
    options.settings.mode = Mode::kLockstep;
    options.settings.num_fragments = 1;
    options.settings.sync_every = 4;
    options.settings.overlap_steps = 0;
    options.settings.min_quorum = 2;
    options.settings.adopt = Adopt::kOverwrite;
    const auto syncer = net.syncer(options);
    LateBowl late(2.0f);
    Bowl first(2.0f), second(-1.0f);
    Bowl& mine = is_late ? late : first;
    const auto one = net.learner(syncer->endpoint(), named("one"), mine.store);
    const auto two = net.learner(syncer->endpoint(), named("two"), second.store);
    ASSERT_TRUE(one->join(20));
    ASSERT_TRUE(two->join(20));
    const auto train = [](Learner& learner, Bowl& bowl) {
      for (int step = 0; step < 24; ++step) {
        bowl.step(0.1f);
        learner.boundary({1});
      }
    };
    std::thread other([&] { train(*two, second); });
    train(*one, mine);
    other.join();
    if (is_late) {
      EXPECT_GT(late.late->gathered, 0u);
      EXPECT_EQ(late.late->corrected, 0u);
    }
    results.push_back(mine.store->values);
    one->close(5);
    two->close(5);
  }
  EXPECT_EQ(results[0], results[1]);
}

}  // namespace
}  // namespace diloco
