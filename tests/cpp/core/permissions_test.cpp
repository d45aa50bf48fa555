// Every kind of caller tries everything, and the core's answers must be the table of SECURITY.md.
#include "core/keyed_shard.h"
#include "diloco/wire/figure_messages.h"

namespace diloco {
namespace {

std::string deeds_of(const std::string& timeline, const Caller& caller, const std::string& own, const std::string& site = "") {
  KeyedShard shard(timeline, {}, site);
  std::string deeds;
  const auto note = [&](const std::string& deed, bool done) { deeds += done ? " " + deed : ""; };
  const auto answers = [&](MessageType asked, MessageType answer) {
    return shard.say(caller, {.type = asked, .incarnation = 2}).header.type == answer;
  };
  // A permitted request for a file goes to the shell, and has no answer yet.
  const auto refusal = [&](const ObjectRequest& request) {
    shard.say(caller, request_frame({.verb = ObjectVerb::kCancel, .caller = request.caller}).header);
    const OutFrame answer = shard.say(caller, request_frame(request).header, request.name);
    return ObjectOutcome{answer.header.flags} == ObjectOutcome::kRefused ? answer.body : "";
  };
  shard.join({"far.learner-*"}, 1, shard.hello_of("far.learner-0"));
  shard.lease({"far.learner-*"}, 1, KeyedShard::lease_of(10));

  note("status", answers(MessageType::kStatus, MessageType::kStatusReply) && answers(MessageType::kState, MessageType::kStateReply));
  note("probe", answers(MessageType::kProbe, MessageType::kProbeReply));
  note("join", shard.join(caller, 2, shard.hello_of(own)).empty());
  note("donors", refusal({.caller = 2, .name = "donors"}).empty());
  Lease second = KeyedShard::lease_of(10);
  second.name = "second";
  note("lease", !shard.lease(caller, 2, second).granted.empty());
  for (const Incarnation learner : {1, 2}) {
    const OutFrame answer = shard.say(caller, {.type = MessageType::kFigures, .incarnation = learner}, encode(FigureReport{}));
    const bool done = decode_ctl_reply(answer.payload(), nullptr).value_or(CtlReply{}).done;
    learner == 2 ? note("report", done) : note("report-for-another", done && !caller.key.empty());
    for (const auto verb : {ObjectVerb::kRead, ObjectVerb::kWrite, ObjectVerb::kRemove}) {
      EXPECT_EQ(refusal({.verb = verb, .caller = learner, .name = "files/form.zip"}).empty(), done || verb == ObjectVerb::kRead);
      EXPECT_EQ(refusal({.verb = verb, .caller = learner, .name = "run"}).empty(), verb == ObjectVerb::kRead);
    }
    EXPECT_EQ(refusal({.caller = learner, .name = "donors/1/0/index"}) == "it is not connected", done);
  }
  note("define", !shard.lease(caller, 2, KeyedShard::lease_of(20)).granted.empty());
  note("drain-own", shard.give(caller, {"own", Order::kDrain, {}, own, 1.0}).done);
  for (int number = 0; number <= static_cast<int>(kLastOrder); ++number) {
    Ctl order{std::to_string(number), static_cast<Order>(number), {}, "far.learner-0", 1.0};
    if (order.order == Order::kSet) order.settings = {{"outer_lr", "0.5"}};
    const CtlReply reply = shard.give(caller, order);
    note(order_name(order.order), reply.done || reply.text.find("is locked out") != std::string::npos);
  }
  note("confirm", shard.tell(caller, {.confirmation = control::Confirmation{}}));
  note("host", shard.tell(caller, {.host = control::HostReport{}}));
  note("place", shard.tell(caller, {.placement = control::ShardPlacement{}}));
  note("snapshot", refusal({.name = "snapshot/index/0"}).find("no weights yet") != std::string::npos);
  return deeds;
}

TEST(Permissions, EveryCallerMayDoExactlyWhatTheTableSays) {
  const std::string trains = " status probe join donors lease report", orders = " set pause resume drain readmit stop finalise";
  const std::string of_operator = " status probe" + orders + " confirm host place snapshot", of_site = trains + " drain-own confirm host";
  const std::string of_learner = trains + " define drain-own confirm host",
                    of_both = trains + " define drain-own" + orders + " confirm host place snapshot";
  for (const bool loopback : {false, true}) {
    SCOPED_TRACE(loopback);
    for (const std::string timeline : {"", "t"}) {
      EXPECT_EQ(deeds_of(timeline, {"@operator", loopback}, "a"), of_operator);
      EXPECT_EQ(deeds_of(timeline, {"learner-*", loopback}, "learner-0"), loopback ? of_both : of_learner);
      EXPECT_EQ(deeds_of(timeline, {"oslo.learner-*", loopback}, "oslo.learner-0"), of_site);
    }
    EXPECT_EQ(deeds_of("t", {"oslo.learner-*", loopback}, "oslo.learner-0", "oslo"), loopback ? of_both : of_learner);
    EXPECT_EQ(deeds_of("t", {"learner-*", loopback}, "learner-0", "oslo"), of_site);
    EXPECT_EQ(deeds_of("t", {"alice", loopback}, "alice"), of_site);
    EXPECT_EQ(deeds_of("", {"alice", loopback}, "alice"), loopback ? of_both : of_learner);
  }
  EXPECT_EQ(deeds_of("", {"", false}, "a"), trains + " define");
  EXPECT_EQ(deeds_of("", {"", true}, "a"), trains + " define drain-own" + orders + " snapshot");
}

}  // namespace
}  // namespace diloco
