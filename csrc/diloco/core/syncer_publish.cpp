// Persist before publish, then the new version to everybody: newest wins, nobody waits for a slow reader.
#include <limits>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/digest.h"
#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

constexpr std::uint64_t kChangeTag = 1ull << 63;  // | fragment: tag of a change's transfer

void SyncerCore::Impl::persist(FragmentId p, SavedFragment saved) {
  Persist action{std::move(saved), p, nullptr};
  if (options.keeps_state) {
    if (!model || model->plan.size() != plan.size()) model = std::make_shared<RunModel>(RunModel{*layout, plan, extents});
    if (action.merged.empty()) action.merged = merged_table(p);
    action.model = model;
  }
  actions.push_back(std::move(action));
}

void SyncerCore::Impl::on_persisted(const Persisted& persisted) {
  const FragmentId p = persisted.fragment;
  FragmentSlot& slot = slots.at(p);
  if (slot.init_result) return begin_with(p, *std::exchange(slot.init_result, std::nullopt));
  const auto it = rounds.find(slot.open_round);
  if (it == rounds.end() || it->second.phase != RoundPhase::kPersisting) return;
  Round& round = it->second;
  if (settings.anchor == Anchor::kSyncer) slot.retained[slot.state->version] = slot.image.bytes;
  slot.change.reset();
  const bool follows = round.result.change.bytes && round.result.previous.epoch == epoch;
  if (follows) slot.change = {round.result.previous, round.result.change, nullptr};
  slot.state = round.result.next;
  if (slot.state->version.epoch != epoch) {  // it was raised while this version was being stored
    auto renamed = std::make_shared<FragmentState>(*slot.state);
    renamed->version.epoch = epoch;
    slot.state = std::move(renamed);
  }
  slot.image = round.result.image;
  slot.merged_here = true;
  slot.open_round = 0;
  slot.round = round.id;
  slot.clock = round.clock;
  ++rounds_merged;
  round_s.add(now - round.opened);
  undelivered[p] = round.closed_at;
  record(nlohmann::json{{"event", "published"}, {"round", round.id}, {"fragment", p},
                        {"version", to_json(slot.state->version)}});
  const std::uint64_t id = round.id;
  const Clock clock = round.clock;
  const Incarnation only = round.only;
  rounds.erase(it);
  publish(p, id, clock, only);
  prune_retained(p);
}

// Versions that nobody works from any more: no contribution held or asked for is a change against them, and no learner
// within max_staleness has them.
void SyncerCore::Impl::prune_retained(FragmentId p) {
  FragmentSlot& slot = slots[p];
  if (slot.retained.empty()) return;
  const Version current = slot.state->version;
  Version oldest = current;
  const auto needs = [&](const Version& base) {
    if (base.epoch == epoch) oldest = std::min(oldest, base);
  };
  const std::uint64_t limit = settings.staleness_limit();
  for (const auto& [id, session] : sessions) {
    if (session.control == 0) continue;
    if (session.pulled[p]) needs(session.pulled_from[p]);
    if (session.adopted[p].n + limit >= current.n) needs(session.adopted[p]);
  }
  for_each_held([&](const Contribution& held) {
    if (held.begin.fragment == p) needs(held.begin.base);
  });
  slot.retained.erase(slot.retained.begin(), slot.retained.lower_bound(oldest));
}

std::uint64_t SyncerCore::Impl::retained_bytes() const {
  std::uint64_t bytes = 0;
  for (const auto& slot : slots) {
    for (const auto& [version, image] : slot.retained) bytes += image->size();
  }
  return bytes;
}

MergedTable SyncerCore::Impl::merged_table(FragmentId p) const {
  MergedTable table;
  for (const auto& [incarnation, account] : accounts) {
    if (account.merged_to[p] > 0) table.emplace_back(incarnation, account.merged_to[p]);
  }
  for (const auto& [incarnation, merged_to] : settled) {
    if (merged_to[p] > 0) table.emplace_back(incarnation, merged_to[p]);
  }
  return table;
}

// To everybody, or with trigger = arrival to the one whose work made it; the others get it with their own answer.
void SyncerCore::Impl::publish(FragmentId p, std::uint64_t round, Clock clock, Incarnation only) {
  FragmentSlot& slot = slots[p];
  Begin begin;
  begin.kind = PayloadKind::kImage;
  begin.fragment = p;
  begin.round = round;
  begin.base = slot.state->version;
  begin.clock = settings.trigger == Trigger::kArrival ? 0 : clock;  // there everybody counts its own steps
  begin.merged = merged_table(p);
  begin.digest = digest_of(slot.image, slot.image_layout);
  slot.begin = std::make_shared<const std::string>(encode(begin));
  if (slot.change) {
    begin.kind = PayloadKind::kChange;
    begin.previous = slot.change->previous;
    slot.change->begin = std::make_shared<const std::string>(encode(begin));
  }
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || !session.whole) continue;
    if (only != 0 && session.account->incarnation != only && !(session.stay && session.let_go)) continue;
    queue_image(session, p);
    if (paces_rounds()) expect_adoption(session, p);
    pump(session);
  }
}

void SyncerCore::Impl::queue_image(Session& session, FragmentId p) {
  const FragmentSlot& slot = slots[p];
  if (!session.has(p) || session.adopted[p] >= slot.state->version) return;
  if (session.island() || settings.sends_changes()) {
    // One that has not begun gives way; of an island some ranks may have begun it.
    const bool gives_way = !session.island() && session.lanes.front().downlink.waits(p);
    if (session.sent[p] > session.adopted[p] && !gives_way) {
      session.held_back.insert(p);
      return;
    }
    session.sent[p] = slot.state->version;
  }
  Transfer transfer;
  transfer.fragment = p;
  transfer.kind = PayloadKind::kImage;
  transfer.version = slot.state->version;
  // A change is encoded of whole tensors; the parts of an island may be any of one.
  const bool follows = slot.change && slot.change->previous == session.adopted[p] && session.lanes.size() == 1;
  transfer.tag = p | (follows ? kChangeTag : 0);
  const auto push = [&session](BulkLane& lane, const Transfer& one) {
    if (!lane.downlink.push(one)) session.link.queued(one.total);  // else it has replaced one
  };
  if (follows) {
    transfer.begin = slot.change->begin;
    transfer.image = slot.change->bytes;
    transfer.total = slot.change_layout.bytes;
    push(session.lanes.front(), transfer);
    return;
  }
  transfer.begin = slot.begin;
  for (BulkLane& lane : session.lanes) {
    if (lane.part.empty()) {
      transfer.image = slot.image;
      transfer.total = slot.image_layout.bytes;
    } else {
      auto map = std::make_shared<const PartMap>(map_of(lane, slot.image_layout));
      transfer.total = map->bytes();
      transfer.read = [map, bytes = slot.image.bytes](std::uint64_t offset, std::span<std::byte> out) {
        map->gather(bytes->data(), offset, out);
      };
    }
    push(lane, transfer);
  }
}

// What was on its way has been adopted: whatever came meanwhile follows.
void SyncerCore::Impl::send_held_back(Session& session, FragmentId p) {
  if (!session.whole || !slots[p].state || session.sent[p] > session.adopted[p] || session.held_back.erase(p) == 0) return;
  queue_image(session, p);
  pump(session);
}

void SyncerCore::Impl::pump(Session& session) {
  if (settings.bandwidth_cap_bytes_per_s > 0) return pump_by_turns();
  if (session.lanes.front().downlink.idle() || !lags(session)) {
    send_images(session, std::numeric_limits<std::uint64_t>::max());
    return;
  }
  while (!downlink_is_full(session) && send_images(session, 1) > 0) {
  }
}

// Under bandwidth_cap_bytes_per_s: a chunk to each learner that can take one, in turn, until there have been enough for now.
void SyncerCore::Impl::pump_by_turns() {
  for (std::size_t idle = 0; idle < sessions.size() && down_cap.open(now);) {
    auto next = sessions.upper_bound(served);
    if (next == sessions.end()) next = sessions.begin();
    served = next->first;
    const std::uint64_t bytes = send_images(next->second, 1);
    down_cap.pass(bytes, settings.bandwidth_cap_bytes_per_s, now);
    idle = bytes > 0 ? 0 : idle + 1;
  }
}

// Bytes of the chunks sent: as many as the learner's credit allows, and no more once there are `at_most`.
std::uint64_t SyncerCore::Impl::send_images(Session& session, std::uint64_t at_most) {
  if (session.control == 0 || !session.whole || session.waits_for_turn) return 0;
  std::uint64_t bytes = 0;
  Header header;
  header.session = session.id;
  header.epoch = epoch;
  header.shard = options.shard;
  header.incarnation = session.account->incarnation;
  header.parts = static_cast<std::uint16_t>(session.lanes.size());
  for (std::size_t part = 0; part < session.lanes.size(); ++part) {
    BulkLane& lane = session.lanes[part];
    header.part = static_cast<std::uint16_t>(part);
    auto batch = lane.downlink.take(header, settings.chunk_bytes, static_cast<std::uint32_t>(lane.peers.size()), at_most);
    for (auto& frame : batch.frames) {
      bytes += frame.slice.size;
      const PeerId peer = lane.peers[frame.header.lane];
      actions.push_back(SendTo{peer, std::move(frame)});
    }
    if (part > 0) continue;
    for (const auto& [tag, end] : batch.finished) {
      session.delivered_at_byte[static_cast<FragmentId>(tag)] = end;
      ++(tag & kChangeTag ? changes_sent : images_sent);
    }
  }
  session.link.sent(bytes, std::ranges::all_of(session.lanes, [](const BulkLane& lane) { return lane.downlink.idle(); }), now);
  return bytes;
}

// CREDIT tells how far the receiver has read: the first learner that has a version ends xi_sync.
void SyncerCore::Impl::note_delivery(Session& session, std::uint64_t received) {
  std::erase_if(session.delivered_at_byte, [&](const auto& entry) {
    if (received < entry.second) return false;
    if (const auto at = undelivered.find(entry.first); at != undelivered.end()) {
      xi_sync.add(now - at->second);
      undelivered.erase(at);
    }
    return true;
  });
}

}  // namespace diloco
