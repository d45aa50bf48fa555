// A client follows a shard to the site that hosts it, for as long as the first site says so.
#include <fmt/format.h>
#include <gtest/gtest.h>

#include "diloco/wire/messages.h"
#include "transport/transport_fixture.h"

namespace diloco::transport_test {
namespace {

class Moved : public ::testing::Test {
 protected:
  Moved() {
    write_key_files(keys_.folder.path(), "host");
    host_ = std::make_unique<ServerNode>(make_zmq_server({}, read_server_keys(keys_.file("host.secret"), keys_.file("learner.public"))));
  }

  std::string place_of_host() const { return fmt::format("{} {}", host_->endpoint, read_key_pair(keys_.file("host.secret")).open); }
  bool run(const std::function<bool()>& done) { return run_until({&first_, host_.get(), &client_}, done); }

  // The client sends two frames, and the first site answers that the shard is at `place`.
  void redirect(const std::string& place) {
    client_->connect(Channel::kControl);
    ASSERT_TRUE(run([&] { return !client_.connected.empty(); }));
    for (const char* text : {"one", "two"}) client_->send(Channel::kControl, frame(MessageType::kHello, text, 1));
    ASSERT_TRUE(run([&] { return first_.frames.size() == 2; }));
    first_->send(first_.peer(1), frame(MessageType::kReject, encode(Reject{kMoved, place}), 1));
  }

  void expect_a_retry() {
    ASSERT_TRUE(run([&] { return !client_.disconnected.empty(); }));
    EXPECT_FALSE(client_.disconnected[0].refused) << client_.disconnected[0].why;
    EXPECT_TRUE(client_.frames.empty());
  }

  Keys keys_;
  ServerNode first_{make_zmq_server({}, keys_.server())};
  ClientNode client_{make_zmq_client(first_.endpoint, {}, keys_.client())};
  std::unique_ptr<ServerNode> host_;
};

TEST_F(Moved, TheHostGetsAllFramesInOrderAndTheOwnerSeesOneConnection) {
  redirect(place_of_host());
  ASSERT_TRUE(run([&] { return host_->frames.size() == 2; }));
  client_->send(Channel::kControl, frame(MessageType::kHello, "three", 1));
  (*host_)->send(host_->peer(1), frame(MessageType::kWelcome, "welcome", 1));
  ASSERT_TRUE(run([&] { return host_->frames.size() == 3 && !client_.frames.empty(); }));
  EXPECT_EQ(text_of(host_->frames[0]) + text_of(host_->frames[1]) + text_of(host_->frames[2]), "onetwothree");
  EXPECT_EQ(client_.order, (std::vector<std::string>{"connected", "frame"}));
  EXPECT_EQ(first_.frames.size(), 2U);
}

TEST_F(Moved, TheClientLeavesAHostThatGoesOnWhenTheFirstSiteHangsUp) {
  redirect(place_of_host());
  ASSERT_TRUE(run([&] { return host_->frames.size() == 2; }));
  first_->cut(first_.peer(1), "the host is revoked");
  expect_a_retry();
  EXPECT_TRUE(run([&] { return host_->lost(host_->peer(1)); }));
}

TEST_F(Moved, AHostCannotSendTheClientOn) {
  redirect(place_of_host());
  ASSERT_TRUE(run([&] { return host_->frames.size() == 2; }));
  (*host_)->send(host_->peer(1), frame(MessageType::kReject, encode(Reject{kMoved, place_of_host()}), 1));
  expect_a_retry();
  EXPECT_EQ(host_->frames.size(), 2U);
}

TEST_F(Moved, AHostWithAnotherKeyGetsNothingAndIsNoFinalRefusal) {
  redirect(fmt::format("{} {}", host_->endpoint, make_key_pair().open));
  expect_a_retry();
  EXPECT_TRUE(host_->frames.empty());
}

TEST_F(Moved, AShardOnItsWayIsTriedAgain) {
  redirect("");
  expect_a_retry();
}

}  // namespace
}  // namespace diloco::transport_test
