#include "diloco/core/syncer/commands.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>

#include "diloco/base/errors.h"
#include "diloco/core/syncer/event_line.h"
#include "diloco/core/syncer/permissions.h"
#include "diloco/rule/scope.h"

namespace diloco::syncer_core {

namespace {

constexpr std::size_t kCommandsKept = 256;  // A command that is repeated after more than these counts as a new one.

void check_live(const std::string& name) {
  std::vector<std::string> live;
  for (const SettingInfo& info : settings_table()) {
    if (info.live) live.push_back(info.name);
  }
  if (std::find(live.begin(), live.end(), name) != live.end()) return;
  const bool exists = std::ranges::any_of(settings_table(), [&](const SettingInfo& info) { return info.name == name; });
  const std::string near = exists ? "" : suggest(name, live);
  throw ConfigError(fmt::format("{} cannot be changed during a run; expected {}{}", name, fmt::join(live, ", "),
                                near.empty() ? "" : fmt::format("; did you mean {}?", near)));
}

}  // namespace

void Commands::on_ctl(const FrameEvent& frame) {
  std::string why;
  const auto command = decode_ctl(frame.payload, &why);
  const Party party = party_of(frame, options());
  const bool allowed = command && may(party, right_for(*command, frame.admitted_as));
  if (command && !allowed) why = refusal_of(party, right_for(*command, frame.admitted_as));
  const CtlReply reply = allowed ? answer(*command, frame) : CtlReply{false, why};
  // A launcher's drain may arrive just after the learner has left. Only its sender needs to know that.
  const bool drains = allowed && command->order == Order::kDrain;
  if (!reply.done && !drains) log(LogLevel::kWarning, "order-refused", "refused a control command: " + reply.text);
  send(frame.peer, MessageType::kCtlReply, nullptr, encode(reply));
}

// A learning rate that was lowered to save a run must not come back because the syncer was restarted.
void Commands::apply_stored_commands() {
  std::map<std::string, std::map<std::string, std::string>> groups;  // one that no longer fits takes no other along
  for (const auto& [name, value] : options().ordered) groups[name.starts_with("grace") ? "grace" : name][name] = value;
  for (const auto& [group, wanted] : groups) {
    const CtlReply reply = execute({"stored " + group, Order::kSet, wanted, {}, 0.0});
    if (!reply.done)
      log(LogLevel::kWarning, "order-lapsed", fmt::format("the stored `diloco ctl set` of {} no longer applies: {}", group, reply.text));
  }
}

// Returns the current values of the settings that commands have changed.
std::map<std::string, std::string> Commands::ordered_settings() const {
  std::map<std::string, std::string> ordered;
  for (const auto& [name, at_first] : began_with_) {
    if (settings().get(name) != at_first || ended_fit_.contains(name)) ordered[name] = settings().get(name);
  }
  if (!settings().measures_grace()) ordered.erase("grace_gamma");  // nothing reads it, so no command may name it
  return ordered;
}

std::string Commands::settings_difference(const std::map<std::string, std::string>& wanted) const {
  for (const auto& [name, value] : wanted) {
    try {
      Settings copy = settings();
      copy.set(name, value);
      const auto began = began_with_.find(name);  // A learner cannot know of a command since then.
      if (copy.get(name) != settings().get(name) && (began == began_with_.end() || copy.get(name) != began->second)) {
        return fmt::format(
            "setting '{}': this learner asks for {}, the run has {}; settings live on the syncer, so "
            "change it there or leave it out here",
            name, copy.get(name), settings().get(name));
      }
    } catch (const std::exception& error) {
      return error.what();
    }
  }
  return {};
}

// What a learner insists on is as fixed as what the syncer was given.
void Commands::keep_fixed(const std::map<std::string, std::string>& wanted) {
  Settings next = settings();
  for (const auto& [name, value] : wanted) {
    const bool fixes_others = name == "iso_floor" || name == "wire_dtype" || name == "downlink_dtype";
    if (rule::is_fitted(next, name) || fixes_others) next.given.insert(name);
  }
  context().exchange_settings(std::move(next));
}

CtlReply Commands::answer(const Ctl& command, const FrameEvent& frame) {
  const Party party = party_of(frame, options());
  const Right right = right_for(command, frame.admitted_as);
  if (right == Right::kEndRun) return announce(command);
  const std::string_view sender = party == Party::kOperator ? std::string_view() : frame.admitted_as;
  const auto before =
      std::ranges::find_if(commands_, [&](const Executed& one) { return one.sender == sender && one.command.id == command.id; });
  if (before == commands_.end()) return execute(command, sender);
  if (before->command == command) return before->reply;
  return {false, fmt::format("the id '{}' was already used for a different command; give this one another id", command.id)};
}

// A launcher repeats these until it sees them in the shard's state, so only a change is recorded.
CtlReply Commands::announce(const Ctl& command) {
  const bool final = command.order == Order::kFinalise;
  const std::string text = final ? "merging is paused, and the weights are final once no round is open" : "all sites are asked to stop";
  if (final) context().set_paused(true);
  if (sites_.announce(command.order)) record_command(command, text);
  return {true, text};
}

CtlReply Commands::execute(const Ctl& command, std::string_view sender) {
  // A launcher repeats a drain until the learner has left.
  const auto drained = drained_.find(command.learner);
  const bool is_repeated = command.order == Order::kDrain && drained != drained_.end() && sessions_.find_live(drained->second);
  CtlReply reply;
  try {
    reply.text = carry_out(command);
    reply.done = true;
  } catch (const ConfigError& error) {
    return {false, error.what()};
  }
  if (commands_.size() == kCommandsKept) commands_.pop_front();
  commands_.push_back({std::string(sender), command, reply});
  if (is_repeated) return reply;
  log(LogLevel::kInfo, fmt::format("command '{}': {}", command.id, reply.text));
  record_command(command, reply.text);
  return reply;
}

void Commands::record_command(const Ctl& command, const std::string& text) {
  record(nlohmann::json{{"event", "ctl"},
                        {"id", command.id},
                        {"order", order_name(command.order)},
                        {"settings", command.settings},
                        {"learner", command.learner},
                        {"text", text}});
}

// What holds now, as a sentence. Throws ConfigError, and then nothing has changed.
std::string Commands::carry_out(const Ctl& command) {
  switch (command.order) {
    case Order::kSet:
      return change_settings(command.settings);
    case Order::kPause:
      context().set_paused(true);
      return fmt::format("merging is paused: no round is opened; {} that are open end first, learners keep training{}", rounds_.size(),
                         settings().mode == Mode::kLockstep ? " to the next step at which they wait" : "");
    case Order::kResume:
      context().set_paused(false);
      sites_.resume();
      for (auto& slot : fragments_) slot.opened_at = 0;  // how long it was says nothing about the network
      return "merging has resumed";
    case Order::kDrain:
      return drain(command.learner, command.within_s);
    case Order::kReadmit: {
      if (!verdicts_.readmit(command.learner)) {
        throw ConfigError(fmt::format("no learner named '{}' is locked out; `diloco status` has the list", command.learner));
      }
      return fmt::format("learner '{}' may join again", command.learner);
    }
    case Order::kStop:
    case Order::kFinalise:
      break;  // answer() takes these without looking at their ids
  }
  throw ConfigError("unknown command");
}

// All of them or none. The values that the run began with are remembered: a learner that insists on them may still join.
std::string Commands::change_settings(const std::map<std::string, std::string>& wanted) {
  if (wanted.empty()) throw ConfigError("no setting was named; expected NAME=VALUE");
  Settings next = settings();
  next.given.clear();  // what is left over from the start and no longer read is no mistake of this command
  for (const auto& [name, value] : wanted) {
    check_live(name);
    next.set(name, value);
  }
  if (next.grace != settings().grace) {  // what belongs to the old kind goes with it
    if (!wanted.contains("grace_s")) next.grace_s = 0.0;
    if (!wanted.contains("grace_cap_s")) next.grace_cap_s = 0.0;
  }
  next.validate();
  next.given.insert(settings().given.begin(), settings().given.end());
  const Settings before = context().exchange_settings(next);
  if (const std::string text = fragments_.layout() ? memory_.shortage(sessions_.live_count()) : ""; !text.empty()) {
    context().exchange_settings(before);
    throw ConfigError(text);
  }
  std::vector<std::string> changes;
  for (const SettingInfo& info : settings_table()) {
    const std::string old = before.get(info.name), now_is = settings().get(info.name);
    const bool ends_fit = wanted.contains(info.name) && rule::is_fitted(before, info.name);
    if (old == now_is && !ends_fit) continue;
    if (ends_fit) ended_fit_.insert(info.name);
    began_with_.try_emplace(info.name, old);
    changes.push_back(fmt::format("{} = {} (was {})", info.name, now_is, ends_fit ? "the preset's choice until now" : old));
  }
  // A round keeps the quorum it was opened with, unless fewer will do now: it may wait for somebody who will not come.
  for (auto& [number, round] : rounds_.all()) round.quorum = std::min(round.quorum, fragments_.quorum_of(round.fragment));
  context().up_cap() = context().down_cap() = {};
  if (changes.empty()) return "nothing has changed: the run has these values already";
  return fmt::format("{}", fmt::join(changes, ", "));
}

std::string Commands::drain(const std::string& learner, Seconds within_s) {
  constexpr Seconds kWhileProgressingS = 999'999;  // as in diloco/_base/patience.py
  for (Session& session : sessions_.live()) {
    if (session.account->learner != learner) continue;
    send(session.control, MessageType::kFinish, &session, {}, 0, static_cast<std::uint64_t>(1000.0 * within_s));
    drained_[learner] = session.id;
    return fmt::format("learner '{}' leaves {}; it may take {} to upload its remaining updates", learner,
                       session.island() ? "with all its ranks within two steps" : "after its present step",
                       within_s == kWhileProgressingS ? "as long as it needs" : fmt::format("{:g} s", within_s));
  }
  throw ConfigError(fmt::format("no learner named '{}' is here; `diloco status` has the list", learner));
}

}  // namespace diloco::syncer_core
