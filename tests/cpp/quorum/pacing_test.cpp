#include "diloco/quorum/pacing.h"

#include <gtest/gtest.h>

#include <array>

namespace diloco {
namespace {

// 100 bytes a second up and 50 down, with a round trip of 0.5 s. It is idle from 10 s on.
LinkMeter measured_link() {
  LinkMeter link;
  link.pulled(0, 200, 1.0);
  link.upload_began(0, 1.5);
  link.uploaded(0, 100, 2.5);
  link.uploaded(0, 100, 3.5);
  link.upload_ended(0);
  link.queued(300);
  link.sent(300, true, 3.5);
  link.acknowledged(300, 10.0);
  return link;
}

TEST(LinkMeter, TellsRatesFromLatency) {
  const LinkMeter link = measured_link();
  EXPECT_DOUBLE_EQ(link.round_trip_s(), 0.5);
  EXPECT_DOUBLE_EQ(link.cost().up, 0.01);
  EXPECT_DOUBLE_EQ(link.cost().down, 0.02);
}

TEST(LinkMeter, TimeInAQueueIsNotCountedAsASlowLink) {
  LinkMeter link = measured_link();
  link.queued(200);
  link.sent(150, false, 20.0);
  EXPECT_DOUBLE_EQ(link.downlink_free_at(link.cost()), 24.5);
  link.acknowledged(100, 22.5);
  link.sent(50, true, 22.5);
  link.acknowledged(100, 24.5);
  EXPECT_DOUBLE_EQ(link.cost().down, 0.02);
}

TEST(LinkMeter, ALongStepDoesNotHideTheRateOfTheDownlink) {
  LinkMeter link;
  link.pulled(0, 100, 0.0);
  link.upload_began(0, 90.0);
  link.sent(400, false, 100.0);
  for (int second = 101; second < 200; ++second) {
    link.acknowledged(100, second);
    link.sent(100, false, second);
  }
  EXPECT_NEAR(link.cost().down, 0.01, 1e-5);
}

TEST(LinkMeter, ALearnerJoinsUntilItHasWhatWasQueuedThen) {
  LinkMeter link;
  link.queued(100);
  link.mark_joining();
  link.queued(100);
  link.sent(200, true, 1.0);
  EXPECT_TRUE(link.joining());
  link.acknowledged(100, 2.0);
  EXPECT_FALSE(link.joining());
}

TEST(Pacing, ALinkKeepsUpWithTheScheduleOrWithTheMedianLink) {
  const Traffic model{100, 100};
  const std::array<LinkCost, 4> links = {{{1, 1}, {1, 1}, {1.9, 1}, {1, 5}}};
  const std::array<LearnerSpeed, 4> learners = {{{links[0], 0.001}, {links[1], 1}, {links[2], 1}, {links[3], 7}}};
  const auto pacing = [&](std::uint32_t sync_every, std::uint32_t quorum) {
    Settings settings;
    settings.sync_every = sync_every;
    settings.min_quorum = quorum;
    return Pacing(learners, model, settings);
  };
  const Pacing stretched = pacing(24, 1);
  EXPECT_TRUE(stretched.steps_in_time(6.0));  // whatever one learner's burst of reports suggests
  EXPECT_FALSE(stretched.steps_in_time(7.0));
  EXPECT_TRUE(stretched.keeps_up(links[2]));
  EXPECT_FALSE(stretched.keeps_up(links[3]));
  EXPECT_FALSE(stretched.keeps_up(links[2], 700));  // while it downloads the first weights
  EXPECT_FALSE(pacing(450, 1).keeps_up(links[3]));
  EXPECT_TRUE(pacing(450, 1).keeps_up(links[3], 0, /*so_far=*/true));
  EXPECT_TRUE(stretched.keeps_up({}));  // not measured yet
  EXPECT_TRUE(pacing(500, 1).keeps_up(links[3]));
  EXPECT_TRUE(pacing(24, 4).keeps_up(links[3]));  // no round closes without it
}

TEST(Pacing, ARoundOpensWhenNeitherDirectionWouldQueue) {
  LinkMeter link = measured_link();
  link.pulled(0, 100, 20.0);
  const auto room = [&](const Traffic& open, const Traffic& next, Seconds slack) {
    return room_at(link, link.cost(), std::array{OpenRound{20.0, open}}, next, slack);
  };
  EXPECT_DOUBLE_EQ(room({100, 0}, {100, 0}, 0.0), 21.0);    // the uplink carries the open round for 1 s
  EXPECT_DOUBLE_EQ(room({100, 200}, {100, 0}, 0.0), 24.0);  // the downlink for 4 s
  EXPECT_DOUBLE_EQ(room({100, 200}, {300, 0}, 0.0), 22.0);  // a longer upload can begin earlier
  EXPECT_DOUBLE_EQ(room({100, 200}, {100, 0}, 1.0), 23.0);
}

}  // namespace
}  // namespace diloco
