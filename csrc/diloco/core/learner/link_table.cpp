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

Header LinkTable::addressed(const ShardLink& link, Header header) const {
  header.session = link.session;
  header.epoch = link.epoch;
  header.incarnation = options().incarnation;
  header.shard = link.shard;
  header.colour = counters().colour;
  header.parts = static_cast<std::uint16_t>(island() ? options().island->parts : 1);
  return header;
}

void LinkTable::send(ShardLink& link, Channel channel, const Header& header, std::string body) {
  OutFrame frame{addressed(link, header), std::move(body), {}};
  if (channel != Channel::kControl) frame.header.lane = lane_of(channel);
  emit(SendOn{channel, std::move(frame), link.shard});
}

void LinkTable::report(ShardLink& link) {
  if (!link.up()) return;
  std::erase_if(link.unreported, [&](const Adopted& one) { return !serves(link, one.fragment); });  // of another session
  std::uint64_t others_lack = 0;
  for (const ShardLink& other : links_) {
    if (&other != &link) others_lack = std::max(others_lack, tokens() - other.merged_to);
  }
  send(link, Channel::kControl, {.type = MessageType::kStep, .offset = others_lack},
       encode(Step{clock(), steps(), tokens(), link.unreported}));
  link.unreported.clear();
  link.step_at = now();
}

void LinkTable::announce_credit(ShardLink& link, bool version_ended) {
  if (const auto credit = link.bulk.credit(version_ended)) {
    send(link, Channel::kControl, {.type = MessageType::kCredit, .offset = credit->granted, .total = credit->received});
  }
}

void LinkTable::say_finish(ShardLink& link) {
  constexpr double kLongestMs = 1e15;
  const double left_ms = std::clamp(1000.0 * (context().finish_by().value_or(now()) - now()), 0.0, kLongestMs);
  Header finish{.type = MessageType::kFinish, .offset = static_cast<std::uint64_t>(left_ms)};
  if (context().stays()) finish.flags = kFinishStays;
  finish.others_tokens = counters().others.tokens;
  send(link, Channel::kControl, finish);
}

}  // namespace diloco::learner_core
