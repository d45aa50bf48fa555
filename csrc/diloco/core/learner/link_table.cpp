#include "diloco/core/learner/link_table.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <utility>

namespace diloco::learner_core {

ShardLink& LinkTable::of(FragmentId p) { return links_[model_.plan()->fragments[p].shard]; }

bool LinkTable::owns(const ShardLink& link, FragmentId p) const {
  return model_.plan() && p < model_.plan()->size() && model_.plan()->fragments[p].shard == link.shard;
}

bool LinkTable::serves(const ShardLink& link, FragmentId p) const { return owns(link, p) && p < link.fragments; }

// "syncer at tcp://127.0.0.1:29400", with the shard if there are several.
std::string LinkTable::name_of(const ShardLink& link) const {
  if (links_.size() == 1) return "syncer at " + options().endpoint_text;
  std::string_view rest = options().endpoint_text;
  for (std::uint32_t shard = 0; shard < link.shard; ++shard) rest.remove_prefix(rest.find(',') + 1);  // npos + 1 is 0
  return fmt::format("shard {} of the syncer at {}", link.shard, rest.substr(0, rest.find(',')));
}

Header LinkTable::header_template(const ShardLink& link) const {
  Header header;
  header.session = link.session;
  header.epoch = link.epoch;
  header.incarnation = options().incarnation;
  header.shard = link.shard;
  header.colour = counters().colour;
  header.parts = static_cast<std::uint16_t>(island() ? options().island->parts : 1);
  return header;
}

void LinkTable::send(ShardLink& link, Channel channel, MessageType type, std::string body, FragmentId fragment, std::uint64_t offset,
                     std::uint64_t total, std::uint64_t transfer, std::uint8_t flags) {
  OutFrame frame;
  frame.header = header_template(link);
  frame.header.type = type;
  frame.header.fragment = fragment;
  frame.header.offset = offset;
  frame.header.total = total;
  frame.header.transfer = transfer;
  frame.header.flags = flags;
  if (type == MessageType::kFinish && links_.size() > 1) frame.header.others_tokens = counters().others.tokens;
  if (channel != Channel::kControl) frame.header.lane = lane_of(channel);
  frame.body = std::move(body);
  emit(SendOn{channel, std::move(frame), link.shard});
}

void LinkTable::report(ShardLink& link) {
  if (!link.up()) return;
  std::erase_if(link.unreported, [&](const Adopted& one) { return !serves(link, one.fragment); });  // of another session
  send(link, Channel::kControl, MessageType::kStep, encode(Step{clock(), steps(), tokens(), link.unreported}));
  link.unreported.clear();
}

void LinkTable::announce_credit(ShardLink& link, bool version_ended) {
  if (const auto credit = link.bulk.credit(version_ended)) {
    send(link, Channel::kControl, MessageType::kCredit, {}, 0, credit->granted, credit->received);
  }
}

void LinkTable::say_finish(ShardLink& link) {
  constexpr double kLongestMs = 1e15;
  const double left_ms = std::clamp(1000.0 * (context().finish_by().value_or(now()) - now()), 0.0, kLongestMs);
  send(link, Channel::kControl, MessageType::kFinish, {}, 0, static_cast<std::uint64_t>(left_ms), 0, 0,
       context().stays() ? kFinishStays : 0);
}

}  // namespace diloco::learner_core
