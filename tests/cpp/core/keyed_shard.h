// A syncer core whose peers have keys and addresses. Every frame is the test's own.
#pragma once

#include <gtest/gtest.h>

#include <nlohmann/json.hpp>
#include <random>

#include "diloco/core/admission.h"
#include "diloco/core/syncer_core.h"
#include "diloco/wire/lease_messages.h"

namespace diloco {

struct Caller {
  std::string key;
  bool loopback = false;
};

// A learner's peer number is its incarnation.
struct KeyedShard {
  explicit KeyedShard(const std::string& run_timeline = "second", const std::map<std::string, std::string>& settings = {},
                      const std::string& site = "")
      : timeline(run_timeline), core([&] {
          SyncerCoreOptions options;
          options.settings = Settings::from_map(settings);
          options.timeline = run_timeline;
          options.site = site;
          options.random = std::mt19937_64(1);
          return options;
        }()) {}

  // It returns the first answer, or an empty HEARTBEAT.
  OutFrame say(const Caller& caller, Header header, const std::string& body = {}) {
    header.session = sessions[header.incarnation];
    const FrameEvent frame{header.incarnation, header, std::as_bytes(std::span(body)), caller.key, caller.loopback};
    std::optional<OutFrame> answer;
    for (const SyncerAction& action : core.handle(frame, now)) {
      lines += std::holds_alternative<Log>(action) || std::holds_alternative<Record>(action);
      if (const auto* sent = std::get_if<SendTo>(&action); sent && sent->peer == frame.peer && !answer) answer = sent->frame;
    }
    return answer.value_or(OutFrame{});
  }
  static std::string code_of(const OutFrame& answer) { return decode_reject(answer.payload(), nullptr).value_or(Reject{}).code; }
  Hello hello_of(const std::string& id) const {
    Hello hello;
    hello.learner_id = id;
    hello.run_id = timeline;
    hello.layout.tensors = {{"w", {4}, Dtype::kF32, {}}};
    return hello;
  }
  // It returns the code of the refusal, or "".
  std::string join(const Caller& caller, Incarnation incarnation, const Hello& hello) {
    const OutFrame answer = say(caller, {.type = MessageType::kHello, .incarnation = incarnation}, encode(hello));
    sessions[incarnation] = answer.header.session;
    return code_of(answer);
  }
  CtlReply give(const Caller& caller, const Ctl& order) {
    return decode_ctl_reply(say(caller, {.type = MessageType::kCtl}, encode(order)).payload(), nullptr).value_or(CtlReply{});
  }
  bool tell(const Caller& caller, const control::SiteMessage& message) {
    return decode_ctl_reply(say(caller, {.type = MessageType::kSite}, encode(message)).payload(), nullptr).value_or(CtlReply{}).done;
  }
  control::ShardState state(const Caller& caller, std::uint8_t flags = 0) {
    std::string why;
    const auto state = control::decode_shard_state(say(caller, {.type = MessageType::kState, .flags = flags}).payload(), &why);
    EXPECT_TRUE(state) << why;
    return state.value_or(control::ShardState{});
  }
  LeaseGrant lease(const Caller& caller, Incarnation incarnation, const Lease& request) {
    std::string why;
    const auto grant =
        decode_lease_grant(say(caller, {.type = MessageType::kLease, .incarnation = incarnation}, encode(request)).payload(), &why);
    EXPECT_TRUE(grant) << why;
    return grant.value_or(LeaseGrant{});
  }
  static Lease lease_of(std::uint64_t samples, const SpanEdges& read = {}, std::uint64_t connected = 0) {
    return {"data", {samples, "seed 0"}, 0.0, 4, connected, read, {}, {}};
  }
  nlohmann::json status() const { return nlohmann::json::parse(core.status_json(now)); }

  std::string timeline;
  SyncerCore core;
  std::map<Incarnation, SessionId> sessions;
  TimePoint now = 1.0;
  int lines = 0;
};

}  // namespace diloco
