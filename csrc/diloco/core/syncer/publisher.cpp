#include "diloco/core/syncer/publisher.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "diloco/core/digest.h"

namespace diloco::syncer_core {

namespace {

constexpr std::uint64_t kChangeTag = 1ull << 63;  // | fragment: tag of a change's transfer
constexpr std::uint64_t kOwnTag = 1ull << 62;
// Who takes less than a credit window in this time hardly loads the link: it is served on, and the next one has its turn.
constexpr Seconds kTurnS = 5.0;

}  // namespace

void Publisher::persist(FragmentId p, SavedFragment saved) {
  Persist action{std::move(saved), p, nullptr};
  if (options().keeps_state) {
    if (action.merged.empty()) action.merged = ledger_.merged_table(p);
    action.trained = ledger_.trained();
    action.model = fragments_.model();
  }
  emit(std::move(action));
}

// To everybody, or with trigger = arrival to the one whose work made it; the others get it with their own answer.
void Publisher::publish(FragmentId p, std::uint64_t round, Clock clock, Incarnation only) {
  FragmentSlot& slot = fragments_[p];
  Begin begin;
  begin.fragment = p;
  begin.round = round;
  begin.base = slot.state->version;
  begin.clock = settings().trigger == Trigger::kArrival ? 0 : clock;  // there everybody counts its own steps
  begin.merged = ledger_.merged_table(p);
  begin.digest = digest_of(slot.image, slot.image_layout);
  const auto offer = [&](PayloadKind kind) {
    begin.kind = kind;
    slot.begins[kind] = std::make_shared<const std::string>(encode(begin));
  };
  offer(slot.image_kind());
  if (round == 0 || renamings_[p].version.epoch != epoch()) {
    offer(PayloadKind::kOwn);
    renamings_[p] = {begin.base, begin.digest};
  }
  if (slot.change) {
    begin.previous = slot.change->previous;
    offer(slot.change_kind());
  }
  for (Session& session : sessions_.live()) {
    if (!session.whole) continue;
    if (only != 0 && session.account->incarnation != only && !(session.finish.stay() && session.finish.acknowledged())) continue;
    queue_image(session, p);
    if (round == 0 && settings().sends_changes()) session.link.mark_first_weights();
    pump(session);
    pacer_.expect_adoption(session, p);
  }
}

// Versions that nobody works from any more: no contribution held or asked for is a change against them, and no learner
// within max_staleness has them.
void Publisher::prune_retained(FragmentId p) {
  FragmentSlot& slot = fragments_[p];
  if (slot.retained.empty()) return;
  const Version current = slot.state->version;
  Version oldest = current;
  const auto needs = [&](const Version& base) {
    if (base.epoch == epoch()) oldest = std::min(oldest, base);
  };
  const std::uint64_t limit = settings().staleness_limit();
  for (const Session& session : sessions_.live()) {
    if (const auto* request = session.pulls.find(p)) needs(request->adopted);
    if (session.adopted[p].n + limit >= current.n) needs(session.adopted[p]);
  }
  rounds_.for_each_held([&](const Contribution& held) {
    if (held.begin.fragment == p) needs(held.begin.base);
  });
  slot.retained.erase(slot.retained.begin(), slot.retained.lower_bound(oldest));
}

void Publisher::queue_image(Session& session, FragmentId p) {
  if (!session.has(p) || session.adopted[p] >= fragments_[p].state->version) return;
  const bool gives_way = session.has_unbegun(p);
  const bool on_its_way = session.publisher.sent(p) > session.adopted[p] && !gives_way;
  if (!on_its_way && !waits_its_turn(session, p)) return enqueue(session, p);
  session.publisher.held_back_.insert(p);
  if (gives_way) withdraw(session, p);
}

// Drops the version that is queued. Of an island some ranks may have all of it: it is finished there, or they would never adopt the same.
void Publisher::withdraw(Session& session, FragmentId p) {
  if (!session.has_unbegun(p)) return;
  for (BulkLane& lane : session.lanes) lane.downlink.drop(p);
  session.publisher.sent_[p] = session.adopted[p];
}

// Whether the newest version can be sent as a change.
bool Publisher::follows(const Session& session, FragmentId p) const {
  const FragmentSlot& slot = fragments_[p];
  return slot.change && slot.change->previous == session.adopted[p];
}

// Whether the version is the weights that the learner started with. A tiny model is sent all the same, which measures the link.
bool Publisher::has_already(const Session& session, FragmentId p) const {
  const std::vector<Digest>& first = fragments_[p].own_weights;
  const bool untouched = session.adopted[p].none() && fragments_[p].gave_way.none();
  return untouched && !first.empty() && first == session.own_weights() && fragments_.layout()->numel() >= kTinyModel;
}

// Null unless the learner has brought these weights from an earlier epoch, and they are the newest or one change short of them.
const Publisher::Renaming* Publisher::renaming_for(const Session& session, FragmentId p) const {
  const auto found = renamings_.find(p);
  if (found == renamings_.end() || p >= session.digests.size() || session.adopted[p].epoch >= epoch()) return nullptr;
  if (session.bootstrap.damaged(p) || session.publisher.replaced_.contains(p)) return nullptr;
  const Renaming& first = found->second;
  const FragmentSlot& slot = fragments_[p];
  const bool of_use = first.version == slot.version() || (slot.change && slot.change->previous == first.version);
  return of_use && first.digest != 0 && first.digest == session.digests[p] ? &first : nullptr;
}

void Publisher::say_other_weights(const Session& session, FragmentId p) {
  const FragmentSlot& slot = fragments_[p];
  if (slot.merged_here || session.adopted[p] != slot.origin || p >= session.digests.size() || session.digests[p] == 0) return;
  if (session.digests[p] == renamings_[p].digest || std::exchange(said_other_weights_, true)) return;
  log(LogLevel::kInfo,
      fmt::format("learner '{}' downloads version {} of fragment {} again, because its checksum is not the one here. That is normal after "
                  "an upgrade, from a snapshot, or with another downlink_dtype or chunk_bytes",
                  session.account->learner, to_string(slot.origin), p));
}

// Whether the learner needs the fragment whole, and catch_up() decides when.
bool Publisher::waits_its_turn(const Session& session, FragmentId p) {
  if (follows(session, p) || renaming_for(session, p) || !fragments_[p].merged_here) return false;
  return session.adopted[p].epoch == epoch() ? pacer_.catches_up_in_turns(session) : pacer_.catches_up_by_halves(session);
}

void Publisher::enqueue(Session& session, FragmentId p) {
  const FragmentSlot& slot = fragments_[p];
  const Renaming* renaming = renaming_for(session, p);
  Transfer transfer;
  transfer.fragment = p;
  transfer.kind = PayloadKind::kImage;
  transfer.version = renaming ? renaming->version : slot.version();
  if (session.island() || settings().sends_changes()) session.publisher.sent_[p] = transfer.version;
  session.publisher.held_back_.erase(p);
  if (transfer.version < slot.version()) session.publisher.held_back_.insert(p);
  if (!renaming && session.publisher.replaced_.insert(p).second) say_other_weights(session, p);
  const bool change = follows(session, p), own = renaming || has_already(session, p);
  const Image& whole = change ? slot.change->bytes : slot.half.bytes ? slot.half : slot.image;
  const PayloadLayout& layout = change ? slot.change_as(slot.change->narrow) : slot.half.bytes ? slot.half_layout : slot.image_layout;
  transfer.tag = p | (change ? kChangeTag : 0) | (own ? kOwnTag : 0);
  transfer.begin = slot.begins.at(own ? PayloadKind::kOwn : change ? slot.change_kind() : slot.image_kind());
  for (BulkLane& lane : session.lanes) {
    if (own) {
      transfer.total = 0;
    } else if (lane.part.empty()) {
      transfer.image = whole;
      transfer.total = layout.bytes;
    } else {
      auto map = std::make_shared<const PartMap>(lane.map(*fragments_.layout(), layout));
      transfer.total = map->bytes();
      transfer.read = [map, bytes = whole.bytes](std::uint64_t offset, std::span<std::byte> out) {
        map->gather(bytes->data(), offset, out);
      };
    }
    if (!lane.downlink.push(transfer)) session.link.queued(transfer.total);  // else it has replaced one
  }
}

// What was on its way has been adopted: whatever came meanwhile follows.
void Publisher::send_held_back(Session& session, FragmentId p) {
  if (!session.whole || !fragments_[p].state || session.publisher.sent(p) > session.adopted[p] ||
      session.publisher.held_back_.erase(p) == 0)
    return;
  queue_image(session, p);
  pump(session);
  pacer_.expect_adoption(session, p);
}

// Learners that have missed a change are sent one whole fragment at a time.
void Publisher::catch_up() {
  if (!settings().sends_changes()) return;
  for (Session& session : sessions_.live()) {
    while (session.catches_up() && pacer_.has_room_for_whole(session)) {
      const auto p = next_whole(session);
      if (!p) break;
      enqueue(session, *p);
      pump(session);
      pacer_.expect_whole(session, *p);
    }
  }
}

// The newest version, since it stays the newest for longest.
std::optional<FragmentId> Publisher::next_whole(const Session& session) {
  const bool halves = pacer_.catches_up_by_halves(session);
  std::optional<FragmentId> found;
  for (const FragmentId p : session.publisher.held_back_) {
    const FragmentSlot& slot = fragments_[p];
    if (!slot.state || !session.waits_for_whole(p) || session.adopted[p] >= slot.version() || (halves && !slot.half.bytes)) continue;
    if (!found || slot.round > fragments_[*found].round) found = p;
  }
  return found;
}

void Publisher::pump(Session& session) {
  if (settings().bandwidth_cap_bytes_per_s > 0) return pump_by_turns();
  if (session.lanes.front().downlink.idle() || !pacer_.lags(session)) {
    send_images(session, std::numeric_limits<std::uint64_t>::max());
    return;
  }
  while (!pacer_.downlink_is_full(session) && send_images(session, 1) > 0) {
  }
}

// Under bandwidth_cap_bytes_per_s: a chunk to each learner that can take one, in turn, until there have been enough for now.
void Publisher::pump_by_turns() {
  for (std::size_t idle = 0; idle < sessions_.size() && context().down_cap().open(now());) {
    Session& next = sessions_.after(served_);
    served_ = next.id;
    const std::uint64_t bytes = send_images(next, 1);
    context().down_cap().pass(bytes, settings().bandwidth_cap_bytes_per_s, now());
    idle = bytes > 0 ? 0 : idle + 1;
  }
}

void Publisher::on_credit(Session& session, BulkLane& lane, const Header& header) {
  lane.downlink.grant(header.offset, header.total);
  if (header.total > lane.acknowledged) {
    session.link.acknowledged(header.total - std::exchange(lane.acknowledged, header.total), now());
  }
  if (&lane == &session.lanes.front()) note_delivery(session, header.total);
  pump(session);
  give_turns();
}

// Learners that lack much of the model when they come are sent it max_full_transfers at a time, in the order of their coming:
// a crowd then takes a bounded share of the link from those who train, and its first members train early.
void Publisher::line_up(Session& session) {
  std::uint64_t lacks = 0;
  for (FragmentId p = 0; p < session.fragments(); ++p) {
    if (fragments_.owns(p) && (!fragments_[p].state || session.adopted[p] < fragments_[p].state->version))
      lacks += fragments_[p].image_layout.bytes;
  }
  if (lacks <= settings().transfer_window_bytes()) return;
  session.publisher.waits_for_turn_ = true;
  waiting_.push_back({session.id, lacks});
}

void Publisher::give_turns() {
  for (auto turn = turns_.begin(); turn != turns_.end();) turn = turn_goes_on(*turn) ? turn + 1 : turns_.erase(turn);
  while (!waiting_.empty() && turns_.size() < settings().max_full_transfers) {
    Turn turn = waiting_.front();
    waiting_.pop_front();
    Session* session = sessions_.find(turn.session);
    if (!session) continue;
    session->publisher.waits_for_turn_ = false;
    pump(*session);
    turn.until = now() + kTurnS;
    if (turn_goes_on(turn)) turns_.push_back(turn);
  }
  if (!waiting_.empty() && !crowded_since_) {
    crowded_since_ = now();
    log(LogLevel::kInfo, fmt::format("learners are sent the weights {} at a time (max_full_transfers)", turns_.size()));
  } else if (turns_.empty() && crowded_since_) {
    log(LogLevel::kInfo, fmt::format("all waiting learners have been served the weights, after {:.1f} s", now() - *crowded_since_));
    crowded_since_.reset();
  }
}

TimePoint Publisher::turns_end_at() const {
  TimePoint at = kNever;
  for (const Turn& turn : turns_) at = std::min(at, turn.until);
  return at;
}

// Bytes of the chunks sent: as many as the learner's credit allows, and no more once there are `at_most`.
std::uint64_t Publisher::send_images(Session& session, std::uint64_t at_most) {
  if (session.control == 0 || !session.whole || session.publisher.waits_for_turn_) return 0;
  std::uint64_t bytes = 0;
  Header header;
  header.session = session.id;
  header.epoch = epoch();
  header.shard = options().shard;
  header.incarnation = session.account->incarnation;
  header.parts = static_cast<std::uint16_t>(session.lanes.size());
  for (std::size_t part = 0; part < session.lanes.size(); ++part) {
    BulkLane& lane = session.lanes[part];
    header.part = static_cast<std::uint16_t>(part);
    auto batch = lane.downlink.take(header, settings().chunk_bytes, static_cast<std::uint32_t>(lane.peers.size()), at_most);
    for (auto& frame : batch.frames) {
      bytes += frame.slice.size;
      const PeerId peer = lane.peers[frame.header.lane];
      frame.header.others_tokens = context().tokens_of_others(session);
      emit(SendTo{peer, std::move(frame)});
    }
    if (part > 0) continue;
    for (const auto& [tag, end] : batch.finished) {
      session.publisher.delivered_at_byte_[static_cast<FragmentId>(tag)] = end;
      if ((tag & kOwnTag) == 0) ++(tag & kChangeTag ? changes_sent_ : images_sent_);
    }
  }
  session.link.sent(bytes, session.downlink_idle(), now());
  return bytes;
}

// CREDIT tells how far the receiver has read: the first learner that has a version ends xi_sync.
void Publisher::note_delivery(Session& session, std::uint64_t received) {
  std::erase_if(session.publisher.delivered_at_byte_, [&](const auto& entry) {
    if (received < entry.second) return false;
    if (const auto at = undelivered_.find(entry.first); at != undelivered_.end()) {
      xi_sync_.add(now() - at->second);
      undelivered_.erase(at);
    }
    return true;
  });
}

bool Publisher::turn_goes_on(Turn& turn) {
  const Session* found = sessions_.find_live(turn.session);
  if (!found) return false;
  const Session& session = *found;
  std::uint64_t sent = 0;
  for (const BulkLane& lane : session.lanes) sent += lane.downlink.bytes_sent();
  const bool idle = session.downlink_idle();
  bool more_to_come = false;
  for (FragmentId p = 0; p < session.fragments(); ++p) more_to_come = more_to_come || (fragments_.owns(p) && !fragments_[p].state);
  if (sent >= turn.lacks || (idle && !more_to_come)) return false;
  if (idle || sent >= turn.sent + settings().transfer_window_bytes()) {
    turn.sent = sent;
    turn.until = now() + kTurnS;
  }
  return now() < turn.until;
}

}  // namespace diloco::syncer_core
