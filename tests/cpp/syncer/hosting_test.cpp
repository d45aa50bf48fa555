#include "diloco/syncer/hosting.h"

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>

#include "diloco/wire/messages.h"
#include "diloco/wire/objects.h"

namespace diloco {
namespace {

// Returns the type of the gate's reply, or nullopt if the frame reaches the core.
std::optional<MessageType> gate_reply(HostingGate& gate, const OutFrame& sent, Seconds now, const std::string& sender = "@operator") {
  const InFrame frame{.header = sent.header, .payload = sent.payload(), .keep_alive = {}, .admitted_as = sender};
  const auto reply = gate.intercept(frame, now);
  return reply ? std::optional(reply->header.type) : std::nullopt;
}

OutFrame bare_frame(MessageType type) { return {.header = {.type = type}, .body = {}, .slice = {}}; }

const control::Assignment kAtLyon{"lyon", 1, "00000000"};

OutFrame lease_frame(const control::Assignment& assignment, Seconds until) {
  const control::SiteMessage message{.lease = control::ShardLease{assignment, until}};
  return {.header = {.type = MessageType::kSite}, .body = encode(message), .slice = {}};
}

HostingGate hosted_gate() { return {{.parked = false, .moved_to = {}, .host_key_file = {}, .assignment = kAtLyon}, ""}; }

TEST(HostingGate, AHostedShardAdmitsNoLearnerBeforeItsLeaseAndExpiresWithIt) {
  HostingGate gate = hosted_gate();
  EXPECT_EQ(gate_reply(gate, bare_frame(MessageType::kHello), 10), MessageType::kReject);
  EXPECT_EQ(gate_reply(gate, bare_frame(MessageType::kState), 10), std::nullopt);
  EXPECT_FALSE(gate.has_expired(1000));
  EXPECT_EQ(gate_reply(gate, lease_frame(kAtLyon, 70), 11), MessageType::kCtlReply);
  EXPECT_EQ(gate_reply(gate, bare_frame(MessageType::kHello), 12), std::nullopt);
  EXPECT_EQ(nlohmann::json::parse(gate.completed("{}", 20))["hosted"]["permit_s"], 50.0);
  EXPECT_EQ(gate.lease(20), (control::LeaseState{kAtLyon, 20.0, 50.0}));
  EXPECT_FALSE(gate.has_expired(69));
  EXPECT_TRUE(gate.has_expired(70));
}

TEST(HostingGate, ALeaseCountsOnlyInTimeFromTheOperatorAndForThisAssignment) {
  HostingGate gate = hosted_gate();
  gate_reply(gate, lease_frame(kAtLyon, 70), 71);
  gate_reply(gate, lease_frame(kAtLyon, 200), 71, "lyon.learner-*");
  gate_reply(gate, lease_frame({"lyon", 1, "00000001"}, 200), 71);
  EXPECT_EQ(gate_reply(gate, bare_frame(MessageType::kHello), 72), MessageType::kReject);
}

TEST(HostingGate, AParkedShardServesOnlyItsFiles) {
  HostingGate gate({.parked = true, .moved_to = {}, .host_key_file = {}, .assignment = {}}, "");
  EXPECT_EQ(gate_reply(gate, request_frame({.name = "files/manifest.json"}), 0), std::nullopt);
  EXPECT_EQ(gate_reply(gate, request_frame({.verb = ObjectVerb::kCredit}), 0), std::nullopt);
  for (const OutFrame& frame : {request_frame({.name = "weights/1"}), bare_frame(MessageType::kStatus), lease_frame(kAtLyon, 9)}) {
    EXPECT_EQ(gate_reply(gate, frame, 0), MessageType::kReject);
  }
}

}  // namespace
}  // namespace diloco
