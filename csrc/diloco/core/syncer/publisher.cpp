#include "diloco/core/syncer/publisher.h"

#include <fmt/format.h>

#include <algorithm>
#include <limits>
#include <utility>

#include "diloco/core/digest.h"

namespace diloco::syncer_core {

namespace {

constexpr std::uint64_t kChangeTag = 1ull << 63;  // A transfer's tag is its fragment, with these bits for its kind.
constexpr std::uint64_t kOwnTag = 1ull << 62;
// A learner that receives less than one credit window in this time hardly loads the link. Its download goes on, but no longer counts
// towards max_full_transfers.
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

void Publisher::publish(FragmentId p, std::uint64_t round, Clock clock, Incarnation only) {
  FragmentSlot& slot = fragments_[p];
  Begin begin;
  begin.fragment = p;
  begin.round = round;
  begin.base = slot.state->version;
  begin.clock = settings().trigger == Trigger::kArrival ? 0 : clock;  // With trigger = arrival, each learner keeps its own clock.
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

// A version is needed while a held or requested contribution is based on it, or while a learner within max_staleness has it.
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
  // A learner that has finished needs only the last few versions, and two deltas are far smaller than the whole fragment.
  const auto& change = fragments_[p].change;
  const bool gives_way = session.has_unbegun(p) && !(session.finish.announced() && change && change->previous == session.publisher.sent(p));
  const bool on_its_way = session.publisher.sent(p) > session.adopted[p] && !gives_way;
  if (!on_its_way && !waits_its_turn(session, p)) return enqueue(session, p);
  session.publisher.held_back_.insert(p);
  if (gives_way) withdraw(session, p);
}

// A transfer that has begun for any rank of an island is finished for all, because the ranks must adopt the same version.
void Publisher::withdraw(Session& session, FragmentId p) {
  if (!session.has_unbegun(p)) return;
  for (BulkLane& lane : session.lanes) lane.downlink.drop(p);
  session.publisher.sent_[p] = session.adopted[p];
}

// Whether the learner has the version before the newest one, and so needs only the delta.
bool Publisher::can_send_delta(const Session& session, FragmentId p) const {
  const FragmentSlot& slot = fragments_[p];
  return slot.change && slot.change->previous == session.adopted[p];
}

// Whether the learner's initial weights equal this version, so that it need not be sent. A tiny model is sent all the same to
// measure the link, unless the run is fitted and its first round does that.
bool Publisher::started_with_it(const Session& session, FragmentId p) const {
  const std::vector<Digest>& first = fragments_[p].own_weights;
  const bool untouched = session.adopted[p].none() && fragments_[p].gave_way.none();
  return untouched && !first.empty() && first == session.own_weights() && (settings().fit || fragments_.layout()->numel() >= kTinyModel);
}

// Returns this epoch's first version if the learner already holds its weights from an earlier epoch, and it is at most one delta behind the
// newest. The learner then needs only the new version number. Returns null otherwise.
const Publisher::Renaming* Publisher::renaming_for(const Session& session, FragmentId p) const {
  const auto found = renamings_.find(p);
  if (found == renamings_.end() || p >= session.digests.size() || session.adopted[p].epoch >= epoch()) return nullptr;
  if (session.bootstrap.damaged(p) || session.publisher.replaced_.contains(p)) return nullptr;
  const Renaming& first = found->second;
  const FragmentSlot& slot = fragments_[p];
  const bool of_use = first.version == slot.version() || (slot.change && slot.change->previous == first.version);
  return of_use && first.digest != 0 && first.digest == session.digests[p] ? &first : nullptr;
}

void Publisher::log_other_weights(const Session& session, FragmentId p) {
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
  if (can_send_delta(session, p) || renaming_for(session, p) || !fragments_[p].merged_here) return false;
  return session.adopted[p].epoch == epoch() ? pacer_.catches_up_in_turns(session) : pacer_.catches_up_first(session);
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
  if (!renaming && session.publisher.replaced_.insert(p).second) log_other_weights(session, p);
  const bool change = can_send_delta(session, p), own = renaming || started_with_it(session, p);
  const Image& whole = change ? slot.change->bytes : slot.half.bytes ? slot.half : slot.image;
  const PayloadLayout& layout = change ? slot.change_layout : slot.half.bytes ? slot.half_layout : slot.image_layout;
  transfer.tag = p | (change ? kChangeTag : 0) | (own ? kOwnTag : 0);
  const kernels::Coarseness coarseness = change ? slot.change->coarseness : 0;
  transfer.packs = change ? coarseness > 0 : slot.half.bytes != nullptr;  // The exponents of bf16 take few values.
  const double packed =
      static_cast<double>(layout.packed_bytes(coarseness)) / static_cast<double>(std::max<std::uint64_t>(layout.bytes, 1));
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
    const bool replaces = lane.downlink.push(transfer).has_value();
    if (!replaces) session.link.queued(static_cast<std::uint64_t>(packed * static_cast<double>(transfer.total)));
  }
}

void Publisher::send_held_back(Session& session, FragmentId p) {
  if (!session.whole || !fragments_[p].state || session.publisher.sent(p) > session.adopted[p] ||
      session.publisher.held_back_.erase(p) == 0)
    return;
  queue_image(session, p);
  pump(session);
  pacer_.expect_adoption(session, p);
}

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

// Chooses the next fragment to send whole. It is the one that was merged last, since that stays current for longest. A
// joiner begins once it has some version of each, so those that have become outdated during its download come first.
std::optional<FragmentId> Publisher::next_whole(const Session& session) {
  const bool halves = pacer_.catches_up_by_halves(session);
  const auto rank = [&](FragmentId p) { return std::pair(session.pace.steps() == 0 && !session.adopted[p].none(), fragments_[p].round); };
  std::optional<FragmentId> found;
  for (const FragmentId p : session.publisher.held_back_) {
    const FragmentSlot& slot = fragments_[p];
    if (!slot.state || !session.waits_for_whole(p) || session.adopted[p] >= slot.version() || (halves && !slot.half.bytes)) continue;
    if (!found || rank(p) > rank(*found)) found = p;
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

// Sends chunks until the learner's credit is used up or `at_most` bytes are reached, and returns the bytes sent.
std::uint64_t Publisher::send_images(Session& session, std::uint64_t at_most) {
  if (session.control == 0 || !session.whole || session.publisher.waits_for_turn_) return 0;
  std::uint64_t bytes = 0, framing = 0;
  bool is_short = false;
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
      framing += kHeaderBytes + frame.body.size();
      is_short = is_short || is_mostly_zeros(frame.header, frame.slice.size, settings().chunk_bytes);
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
  session.link.sent(bytes, session.downlink_idle(), now(), is_short ? framing : 0);
  return bytes;
}

// A CREDIT message tells how far the learner has read. A version counts as delivered when the first learner has all of it.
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
  bool more_to_come = session.catches_up();
  for (FragmentId p = 0; p < session.fragments(); ++p) more_to_come = more_to_come || (fragments_.owns(p) && !fragments_[p].state);
  if (sent >= turn.lacks || (idle && !more_to_come)) return false;
  if (idle || sent >= turn.sent + settings().transfer_window_bytes()) {
    turn.sent = sent;
    turn.until = now() + kTurnS;
  }
  return now() < turn.until;
}

}  // namespace diloco::syncer_core
