// The memory and the meetings of replicas that split the work. Two objects stand for two ranks.
#include "diloco/learner/shared_anchors.h"

#include <gtest/gtest.h>

#include <functional>
#include <memory>
#include <stdexcept>
#include <string>
#include <thread>
#include <vector>

#include "diloco/base/errors.h"

namespace diloco {
namespace {

struct TwoRanks {
  explicit TwoRanks(Seconds timeout_s = 600.0)
      : first({{2, 0}}, 0, 2, timeout_s, ""),
        second(std::make_unique<SharedAnchors>(std::vector<SharedAnchors::Tensor>{{2, 1}}, 1, 2, timeout_s, first.address())) {}
  SharedAnchors first;
  std::unique_ptr<SharedAnchors> second;
};

std::string failure_of(const std::function<void()>& call) {
  try {
    call();
  } catch (const TransportError& error) {
    return error.what();
  }
  return "nothing";
}

TEST(SharedAnchors, EveryRankReadsTheSameBoundaryInAllRows) {
  TwoRanks ranks;
  const auto train = [](SharedAnchors& anchors) {
    for (int boundary = 1; boundary <= 200; ++boundary) {
      const auto value = static_cast<float>(boundary);
      anchors.begin_writing({});
      *anchors.own(0) = value;
      anchors.end_writing();
      std::this_thread::yield();
      EXPECT_EQ(std::vector(anchors.whole(0).begin(), anchors.whole(0).end()), std::vector(2, value));
    }
  };
  std::thread other([&] { train(*ranks.second); });
  train(ranks.first);
  other.join();
  ranks.second.reset();
  EXPECT_EQ(ranks.first.whole(0)[1], 200.0f);
}

TEST(SharedAnchors, StayReadableIfARankLeavesOrIsLate) {
  TwoRanks left, late(0.0);
  left.second->leave();
  EXPECT_NE(failure_of([&] { left.first.begin_writing({}); }).find("rank 1 has left"), std::string::npos);
  EXPECT_NE(failure_of([&] { late.first.begin_writing({}); }).find("not all ranks were there"), std::string::npos);
  EXPECT_EQ(left.first.whole(0).size(), 2u);
  EXPECT_EQ(late.first.whole(0).size(), 2u);
}

TEST(SharedAnchors, NoRankWritesOnceAnotherHasStoppedWaiting) {
  TwoRanks ranks;
  EXPECT_THROW(ranks.first.begin_writing([] { throw std::range_error("interrupted"); }), std::range_error);
  EXPECT_NE(failure_of([&] { ranks.second->begin_writing({}); }).find("has stopped waiting"), std::string::npos);
}

TEST(SharedAnchors, AreNotReadIfARankEndsWhileWriting) {
  TwoRanks ranks;
  std::thread other([&] { ranks.second->begin_writing({}); });
  ranks.first.begin_writing({});
  other.join();
  ranks.second.reset();
  EXPECT_THROW(ranks.first.end_writing(), TransportError);
  EXPECT_NE(failure_of([&] { ranks.first.whole(0); }).find("the anchors are incomplete"), std::string::npos);
}

}  // namespace
}  // namespace diloco
