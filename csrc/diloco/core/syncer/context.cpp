#include "diloco/core/syncer/context.h"

#include <algorithm>
#include <stdexcept>

#include "diloco/base/errors.h"
#include "diloco/core/syncer/event_line.h"
#include "diloco/wire/msgpack.h"

namespace diloco::syncer_core {

Context::Context(SyncerCoreOptions options) : options_(std::move(options)) {
  options_.settings.validate();
  if (options_.shard >= options_.shards) {
    throw ConfigError(fmt::format("shard: expected 0 to {} (shards = {}), got {}", options_.shards - 1, options_.shards, options_.shard));
  }
}

void Context::next_epoch(std::uint64_t at_least) {
  epoch_ = std::max({epoch_ + 1, options_.epoch_floor + 1, at_least});
  record({{"event", "epoch"}, {"epoch", epoch_}});
}

void Context::leave_epochs(std::uint64_t used) { options_.epoch_floor = std::max({options_.epoch_floor, used, std::exchange(epoch_, 0)}); }

RunProgress Context::counted() const { return {progress_.tokens - std::min(progress_.tokens, written_off_), progress_.clock}; }

std::uint64_t Context::tokens_of_others(const Session& session) const { return counted().beyond(session.account->tokens); }

void Context::set_inner_scale(const InnerScale& scale) {
  if (!scale.is_valid()) {
    throw std::logic_error(fmt::format("expected a valid inner scale, got a learning rate factor of {} and powers of {} and {}", scale.rate,
                                       scale.momentum_power, scale.variance_power));
  }
  inner_scale_ = scale;
}

void Context::set_rule_state(std::string state) {
  if (state == rule_state_) return;
  if (state.size() > kMaxRuleStateBytes || !is_clean_text(state, true)) {
    throw std::logic_error(
        fmt::format("expected a rule's state of at most {} bytes of plain text, got {} bytes", kMaxRuleStateBytes, state.size()));
  }
  rule_state_ = std::move(state);
  ++rule_state_changes_;
}

Header& Context::send(PeerId peer, MessageType type, const Session* session, std::string body, FragmentId fragment, std::uint64_t offset) {
  OutFrame frame;
  frame.header.type = type;
  frame.header.epoch = epoch_;
  frame.header.fragment = fragment;
  frame.header.shard = options_.shard;
  frame.header.offset = offset;
  if (session) {
    frame.header.session = session->id;
    frame.header.incarnation = session->account->incarnation;
    frame.header.others_tokens = tokens_of_others(*session);
    frame.header.run_clock = progress_.clock;
  }
  frame.body = std::move(body);
  return std::get<SendTo>(actions_.emplace_back(SendTo{peer, std::move(frame)})).frame.header;
}

void Context::record(nlohmann::json line) {
  line["t"] = uptime();
  emit(Record{line.dump()});
}

// `colour` is the id of the snapshot that is held at the end of the event, which all its frames carry.
std::vector<SyncerAction> Context::take_actions(std::uint32_t colour) {
  for (SyncerAction& action : actions_) {
    if (auto* out = std::get_if<SendTo>(&action)) out->frame.header.colour = colour;
  }
  return std::exchange(actions_, {});
}

void InContext::record(nlohmann::json line) const { context_.record(std::move(line)); }

void InContext::turn_away(PeerId peer, const std::string& code, const std::string& text) const {
  send(peer, MessageType::kReject, nullptr, encode(Reject{code, text}));
  emit(CutPeer{peer, "rejected: " + text});
}

void InContext::reject(PeerId peer, const std::string& code, const std::string& text) const {
  turn_away(peer, code, text);
  log(LogLevel::kWarning, refusal_code(code), "refused a peer (" + code + "): " + text);
  record(nlohmann::json{{"event", "reject"}, {"code", code}, {"text", text}});
}

}  // namespace diloco::syncer_core
