// A store that writes copies later, as a device does: what a boundary begins ends at the next one, and in lockstep at once.
#include <gtest/gtest.h>

#include <algorithm>
#include <thread>

#include "learner/net_test.h"

namespace diloco {
namespace {

using namespace testing;

class LateStore final : public ArrayStore {
 public:
  using ArrayStore::ArrayStore;

  float* dense(std::uint32_t) override { return nullptr; }
  bool on_device(std::uint32_t) override { return true; }
  void queue_diffs(std::span<const QueuedDiff> diffs, std::span<std::byte> out) override {
    ++begun;
    std::vector<std::byte> made(out.size());
    for (const QueuedDiff& one : diffs) {
      encode(one.codec, {.anchor = one.anchor, .local = local(one.slice)}, 0, numel(one.slice), 0, &made[one.byte_offset]);
    }
    copies_.push_back({std::move(made), out});
    most_under_way = std::max(most_under_way, copies_.size());
  }
  void finish_diffs() override {
    for (const auto& [made, out] : copies_) std::copy(made.begin(), made.end(), out.begin());
    ended += copies_.size();
    copies_.clear();
  }
  AdoptionRoom adoption_room(std::uint64_t numel) override {
    next_.assign(numel, 0.0f);
    sent_.assign(numel, 0.0f);
    return {next_.data(), sent_.data()};
  }
  void queue_adoption(std::span<const QueuedAdoption> adoptions, AdoptFormula formula, float alpha, bool sent) override {
    for (const QueuedAdoption& one : adoptions) {
      std::vector<float> anchor(one.anchor, one.anchor + numel(one.slice));
      const float* next = next_.data() + one.offset;
      switch (formula) {
        case AdoptFormula::kOverwrite: kernels::adopt_overwrite(next, anchor.data(), local(one.slice), numel(one.slice)); break;
        case AdoptFormula::kBlend: kernels::adopt_blend(next, alpha, anchor.data(), local(one.slice), numel(one.slice)); break;
        case AdoptFormula::kRebase:
          kernels::adopt_rebase(next, sent ? sent_.data() + one.offset : nullptr, anchor.data(), local(one.slice), numel(one.slice));
          break;
      }
    }
    ++adopted;
  }

  std::size_t begun = 0, ended = 0, adopted = 0, most_under_way = 0;

 private:
  std::vector<std::pair<std::vector<std::byte>, std::span<std::byte>>> copies_;
  std::vector<float> next_, sent_;
};

struct LateBowl : Bowl {
  explicit LateBowl(float target_value) : Bowl(target_value), late(std::make_shared<LateStore>(bowl_shapes())) { store = late; }
  std::shared_ptr<LateStore> late;
};

using LateCopies = NetTest;
DILOCO_OVER_BOTH_NETS(LateCopies);

TEST_P(LateCopies, EndAtTheNextBoundaryAndAreMerged) {
  SyncerOptions options;
  options.settings = small_settings();
  options.settings.min_quorum = 1;
  const auto syncer = net.syncer(options);
  LateBowl late(1.0f);
  Bowl plain(1.0f);
  const auto one = net.learner(syncer->endpoint(), named("late"), late.store);
  const auto two = net.learner(syncer->endpoint(), named("plain"), plain.store);
  ASSERT_TRUE(one->join(20));
  ASSERT_TRUE(two->join(20));
  bool was_late = false;
  ASSERT_TRUE(train_until(*one, late, 0.05f, [&] {
    was_late = was_late || late.late->begun > late.late->ended;  // after a boundary
    plain.step(0.05f);
    two->boundary({1});
    return was_late && one->stats().contributions_merged >= 6 && two->stats().contributions_merged >= 6;
  }));
  EXPECT_GT(late.late->adopted, 0u);
  EXPECT_LE(late.late->most_under_way, 2u);  // fragments
  ASSERT_TRUE(train_until(*one, late, 0.0f, [&] { return late.late->begun > late.late->ended; }));
  one->close(5);  // in the middle of one
  EXPECT_EQ(late.late->begun, late.late->ended);
  two->close(5);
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
      EXPECT_GT(late.late->begun, 0u);
      EXPECT_EQ(late.late->begun, late.late->ended);
    }
    results.push_back(mine.store->values);
    one->close(5);
    two->close(5);
  }
  EXPECT_EQ(results[0], results[1]);
}

}  // namespace
}  // namespace diloco
