// Parcels through the bare syncer: who may give, credit, priority, and peers that go or lie.
#include "diloco/core/parcel_desk.h"
#include "sim/bare_syncer.h"

namespace diloco::sim {
namespace {

struct ParcelRelay : BareSyncer {
  static constexpr PeerId kDonor = 1, kRecipient = 3, kReader = 9;
  void SetUp() override {
    make();
    donor = join(kDonor, 11, 1 << 20, "donor");
    for (FragmentId p = 0; p < 2; ++p) upload(kDonor + 1, 11, donor, p, p + 1, {});
    join(kRecipient, 12, 1 << 20, "recipient");
    offers();
  }
  void step(Clock clock, std::vector<Adopted> adopted = {{0, {1, 0}}, {1, {1, 0}}}) {
    frame(kDonor, header_of(MessageType::kStep, 11, donor), encode(Step{clock, clock, 10 * clock, std::move(adopted)}));
  }
  nlohmann::json offers() {
    frame(kReader, header_of(MessageType::kDonorOffer, 12));
    return nlohmann::json::parse(last(kReader, MessageType::kDonorOffer)->body);
  }
  // What the donor has been told last.
  Header ask(std::uint64_t credit, const std::string& name = "x") {
    Header header = header_of(MessageType::kDonorRequest, 11);
    header.offset = credit;
    header.flags = kDonorSnapshot;  // which is not a reader's to say
    frame(kReader, header, name);
    return last(kDonor, MessageType::kDonorRequest)->header;
  }
  void give(Header request, std::uint64_t offset) {
    request.type = MessageType::kDonorChunk;
    request.offset = offset;
    request.total = 1 << 30;
    frame(kDonor + 1, request, std::string(kParcelChunkBytes, 'm'));
  }
  SessionId donor = 0;
};

TEST_F(ParcelRelay, ADonorHasTrainedAndIsAtLeastWhereTheRecipientWasWelcomed) {
  EXPECT_TRUE(offers().empty());
  step(1, {{0, {1, 0}}});
  EXPECT_EQ(offers()[0]["unfit"], "its weights are behind the run's");
  step(2);
  EXPECT_EQ(offers()[0]["unfit"], "");
  now += 3.0;
  EXPECT_EQ(offers()[0]["unfit"], "it makes no steps");
}

TEST_F(ParcelRelay, CreditIsTheReadersAndAtMostAWindow) {
  EXPECT_EQ(ask(kParcelChunkBytes).offset, kParcelChunkBytes);
  const Header request = ask(1ull << 60, "");
  EXPECT_EQ(request.offset, kParcelWindowBytes);
  give(request, 0);
  EXPECT_EQ(last(kReader, MessageType::kDonorChunk)->body.size(), kParcelChunkBytes);
  EXPECT_EQ(last(kDonor, MessageType::kDonorRequest)->header.offset, kParcelWindowBytes + kParcelChunkBytes);
  for (const SendTo& one : sent) EXPECT_EQ(one.frame.header.flags, 0);
}

TEST_F(ParcelRelay, ContributionsGoFirst) {
  step(12);
  ASSERT_GT(core->payload_bytes_held(), 0u);  // it has been pulled
  EXPECT_EQ(ask(1ull << 60).offset, kParcelChunkBytes);
}

TEST_F(ParcelRelay, ADonorThatSendsBeyondItsCreditIsCutAndTheReaderTold) {
  const Header request = ask(kParcelChunkBytes);
  give(request, 0);
  give(request, kParcelChunkBytes);
  const OutFrame* told = last(kReader, MessageType::kDonorChunk);
  EXPECT_EQ(told->header.flags, kDonorEnd);
  EXPECT_TRUE(told->body.starts_with("it has left: protocol violation")) << told->body;
}

TEST_F(ParcelRelay, ADonorIsToldWhenTheReaderHasGone) {
  const Header request = ask(kParcelWindowBytes);
  handle(PeerGoneEvent{kReader, "killed"});
  EXPECT_EQ(last(kDonor, MessageType::kDonorRequest)->header.flags, kDonorEnd);
  give(request, 0);
  EXPECT_EQ(count(kReader, MessageType::kDonorChunk), 0u);
  EXPECT_TRUE(cuts.empty());
}

TEST_F(ParcelRelay, OnlyAnOperatorTakesASnapshot) {
  frame(kReader, header_of(MessageType::kMarker, 0));
  EXPECT_NE(last(kReader, MessageType::kDonorChunk)->body.find("with the operator's key"), std::string::npos);
  Header beat = header_of(MessageType::kHeartbeat, 11, donor);
  beat.colour = 7;
  frame(kDonor, beat, encode(Heartbeat{true, {}, 0.0}));
  for (const SendTo& one : sent) EXPECT_EQ(one.frame.header.colour, 0u);
}

TEST(ParcelDesk, HoldsABoundedNumberOfRequestsAndParcels) {
  ParcelDesk desk;
  const std::byte name[1] = {};
  Header request;
  for (; request.transfer < ParcelDesk::kMostRequests; ++request.transfer) EXPECT_TRUE(desk.on_request(request, name).empty());
  EXPECT_EQ(desk.on_request(request, name).at(0).header.flags, kDonorEnd);
  ASSERT_EQ(desk.wanted().size(), ParcelDesk::kMostParcels);
  for (const auto& one : desk.wanted()) EXPECT_TRUE(desk.give(one.ticket, Buffer::make(kParcelChunkBytes + 1)).empty());
  EXPECT_TRUE(desk.wanted().empty());
  request.transfer = 0;
  request.offset = kParcelWindowBytes;
  EXPECT_EQ(desk.on_request(request, {}).size(), 2u);
  EXPECT_EQ(desk.wanted().size(), 1u);
}

}  // namespace
}  // namespace diloco::sim
