// A learner's objects through the bare syncer: who may give, credit, priority, and peers that go or lie.
#include "diloco/core/object_desk.h"
#include "sim/bare_syncer.h"

namespace diloco::sim {
namespace {

struct ObjectRelay : BareSyncer {
  static constexpr PeerId kDonor = 1, kRecipient = 3, kReader = 9;
  void SetUp() override {
    make();
    donor = join(kDonor, 11, 1 << 20, "donor");
    for (FragmentId p = 0; p < 2; ++p) upload(kDonor + 1, 11, donor, p, p + 1, {});
    join(kRecipient, 12, 1 << 20, "recipient");
  }
  void step(Clock clock, std::vector<Adopted> adopted = {{0, {1, 0}}, {1, {1, 0}}}) {
    frame(kDonor, header_of(MessageType::kStep, 11, donor), encode(Step{clock, clock, 10 * clock, std::move(adopted)}));
  }
  nlohmann::json offers(const std::string& name = "donors", Incarnation caller = 12) {
    request(kReader - 1, {.caller = caller, .name = name});
    const auto text = last(kReader - 1, MessageType::kObjectReply)->payload();
    return nlohmann::json::parse(std::string(reinterpret_cast<const char*>(text.data()), text.size()));
  }
  // Returns what the donor has been told last.
  Header ask(std::uint64_t count = kToTheEnd, const std::string& name = "x") {
    request(kReader, {.caller = 12, .name = "donors/11/0/" + name, .count = count});
    return last(kDonor, MessageType::kObjectRequest)->header;
  }
  std::uint64_t asked_of_donor() const { return count(kDonor, MessageType::kObjectRequest) * kObjectPieceBytes; }
  void give(Header asked, std::uint64_t offset) {
    asked.type = MessageType::kObjectReply;
    asked.offset = offset;
    asked.total = 1 << 30;
    frame(kDonor + 1, asked, std::string(kObjectPieceBytes, 'm'));
  }
  SessionId donor = 0;
};

TEST_F(ObjectRelay, ADonorHasTrainedAndIsAtLeastWhereTheRecipientWasWelcomed) {
  EXPECT_TRUE(offers().empty());
  step(1, {{0, {1, 0}}});
  EXPECT_EQ(offers()[0]["unfit"], "its weights are behind the run's");
  step(2);
  EXPECT_EQ(offers()[0]["unfit"], "");
  now += 3.0;
  EXPECT_EQ(offers()[0]["unfit"], "it makes no steps");
}

TEST_F(ObjectRelay, AStartingLearnerIsExpectedUntilItWaitsForOthersItself) {
  EXPECT_TRUE(offers("donors", 11).empty());
  EXPECT_EQ(offers("donors/expected")[0]["unfit"], "it is still starting");
  EXPECT_TRUE(offers("donors/expected", 11).empty());
  EXPECT_TRUE(offers("donors/expected").empty());
  step(1);
  EXPECT_EQ(offers("donors/expected")[0]["unfit"], "");
}

TEST_F(ObjectRelay, CreditIsTheReadersAndAtMostAWindow) {
  const Header asked = ask();
  EXPECT_EQ(asked_of_donor(), kRelayWindowBytes);
  give(asked, 0);
  EXPECT_EQ(last(kReader, MessageType::kObjectReply)->body.size(), kObjectPieceBytes);
  EXPECT_EQ(asked_of_donor(), kRelayWindowBytes + kObjectPieceBytes);
  for (std::uint64_t at = kObjectPieceBytes; at < asked_of_donor(); at += kObjectPieceBytes) give(asked, at);
  EXPECT_EQ(asked_of_donor(), kObjectWindowBytes);
  request(kReader, {.verb = ObjectVerb::kCredit, .offset = kObjectPieceBytes});
  EXPECT_EQ(asked_of_donor(), kObjectWindowBytes + kObjectPieceBytes);
  give(asked, kObjectWindowBytes);
  EXPECT_TRUE(cuts.empty());
  give(asked, kObjectWindowBytes + kObjectPieceBytes);
  EXPECT_FALSE(cuts.empty());
}

TEST_F(ObjectRelay, ContributionsGoFirst) {
  step(12);
  ASSERT_GT(core->payload_bytes_held(), 0U);  // it has been pulled
  ask();
  EXPECT_EQ(asked_of_donor(), kObjectPieceBytes);
}

TEST_F(ObjectRelay, ADonorThatSendsBeyondItsCreditIsCutAndTheReaderTold) {
  give(ask(kObjectPieceBytes - 1), 0);
  const OutFrame* told = last(kReader, MessageType::kObjectReply);
  EXPECT_EQ(ObjectOutcome{told->header.flags}, ObjectOutcome::kRefused);
  EXPECT_TRUE(told->body.starts_with("it has left: protocol violation")) << told->body;
}

TEST_F(ObjectRelay, ADonorIsToldWhenTheReaderHasGone) {
  for (const bool cancels : {true, false}) {
    const Header asked = ask();
    cancels ? request(kReader, {.verb = ObjectVerb::kCancel}) : static_cast<void>(handle(PeerGoneEvent{kReader, "killed"}));
    EXPECT_EQ(ObjectVerb{last(kDonor, MessageType::kObjectRequest)->header.flags}, ObjectVerb::kCancel);
    give(asked, 0);
    EXPECT_EQ(count(kReader, MessageType::kObjectReply), 0U);
    EXPECT_TRUE(cuts.empty());
  }
}

TEST_F(ObjectRelay, OnlyAnOperatorTakesASnapshot) {
  for (const char* name : {"snapshot/index/0", "snapshot/learners/11/0/state"}) {
    sent.clear();
    request(kReader, {.caller = 12, .name = name});
    EXPECT_NE(last(kReader, MessageType::kObjectReply)->body.find("with the operator's key"), std::string::npos);
  }
  ask(1, "snapshot/state");
  EXPECT_EQ(last(kDonor, MessageType::kObjectRequest)->body, "donors/snapshot/state");
  Header beat = header_of(MessageType::kHeartbeat, 11, donor);
  beat.colour = 7;
  frame(kDonor, beat, encode(Heartbeat{true, {}, 0.0}));
  for (const SendTo& one : sent) EXPECT_EQ(one.frame.header.colour, 0U);
}

TEST(ObjectDesk, HoldsABoundedNumberOfRequestsAndObjects) {
  ObjectDesk desk;
  const auto ask = [&](std::uint64_t id) {
    const OutFrame asked = request_frame({.id = id, .name = "donors/x", .offset = 5, .count = kObjectPieceBytes});
    return desk.on_request(asked.header, asked.payload());
  };
  for (std::uint64_t id = 0; id < ObjectDesk::kMostRequests; ++id) EXPECT_TRUE(ask(id).empty());
  EXPECT_EQ(ObjectOutcome{ask(ObjectDesk::kMostRequests).at(0).header.flags}, ObjectOutcome::kRefused);
  ASSERT_EQ(desk.wanted().size(), ObjectDesk::kMostObjects);
  for (const auto& one : desk.wanted()) EXPECT_EQ(desk.give(one.ticket, Buffer::make(kObjectPieceBytes + 7)).size(), 1U);
  EXPECT_TRUE(desk.wanted().empty());
  EXPECT_EQ(ask(0).at(0).payload().size(), 2U);
  EXPECT_EQ(desk.wanted().size(), 1U);
}

}  // namespace
}  // namespace diloco::sim
