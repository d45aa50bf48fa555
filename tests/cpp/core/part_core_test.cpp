#include "diloco/core/part_core.h"

#include <gtest/gtest.h>

#include <algorithm>

namespace diloco {
namespace {

// A connected rank that has adopted kFirst and made one step, which is its last.
class FinishingRank : public ::testing::Test {
 protected:
  static constexpr Version kFirst{1, 0}, kSecond{1, 1};
  static constexpr SessionId kSession = 1;

  void SetUp() override {
    Welcome welcome;
    welcome.layout = options().layout;
    welcome.plan = make_plan(welcome.layout, Settings{});
    welcome.settings = {{"lanes", "1"}};
    welcome.versions = {kFirst};
    welcome.merged_to = {0};
    feed(PartWelcome{encode(welcome)});
    adopt(kFirst, {});
    feed(ChannelUp{Channel::kBulk});
    carry_out({}, /*step=*/true);
  }

  void stage() {
    FragmentOrder order;
    order.stage = true;
    carry_out(order);
  }

  // `merged_base` is that of the copy which the version contains.
  void adopt(Version version, Version merged_base) {
    feed(ReplicaImage{0, version, Buffer::make(core_.payload(0, PayloadKind::kImage).bytes)});
    core_.report();
    carry_out({.adopt = version, .sent_step = core_.steps(), .sent_base = merged_base});
  }

  void ask_for_copy(Version base) {
    Pull pull;
    pull.step = core_.steps();
    pull.base = base;
    const std::string body = encode(pull);
    feed(
        ChannelFrame{Channel::kBulk, {.type = MessageType::kPull, .session = kSession, .offset = 1 << 20}, std::as_bytes(std::span(body))});
  }

  bool has_sent(MessageType type) const { return std::ranges::count(sent_, type) > 0; }

 private:
  static PartOptions options() {
    PartOptions options;
    options.layout.tensors = {{"w", {4}, Dtype::kF32, {}}};
    return options;
  }

  void carry_out(const FragmentOrder& order, bool step = false) {
    const auto plan = std::make_shared<IslandPlan>();
    plan->orders.sessions = {{kSession, 1}};
    plan->orders.fragments = {order};
    plan->ready = {order.adopt};
    feed(PartPlanned{plan, step});
    feed(StagesDone{});
    feed(AdoptsDone{});
  }

  void feed(const PartEvent& event) {
    for (const LearnerAction& action : core_.handle(event, 0.0)) {
      if (const auto* send = std::get_if<SendOn>(&action)) sent_.push_back(send->frame.header.type);
    }
  }

  PartCore core_{options()};
  std::vector<MessageType> sent_;
};

TEST_F(FinishingRank, SaysThatACopyIsGoneWhenItsVersionOvertookThePull) {
  stage();
  adopt(kSecond, kFirst);
  ask_for_copy(kFirst);
  EXPECT_TRUE(has_sent(MessageType::kMiss));
}

TEST_F(FinishingRank, SendsACopyThatItMakesAfterThePull) {
  stage();
  ask_for_copy(kSecond);
  adopt(kSecond, kFirst);
  EXPECT_FALSE(has_sent(MessageType::kBegin));
  stage();
  EXPECT_TRUE(has_sent(MessageType::kBegin));
  EXPECT_FALSE(has_sent(MessageType::kMiss));
}

}  // namespace
}  // namespace diloco
