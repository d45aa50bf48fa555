#include "diloco/core/syncer_core.h"

#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/errors.h"
#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

SyncerCore::SyncerCore(SyncerCoreOptions options) : impl_(std::make_unique<Impl>(std::move(options))) {}
SyncerCore::~SyncerCore() = default;
std::vector<SyncerAction> SyncerCore::handle(const SyncerEvent& event, TimePoint now) {
  return impl_->handle(event, now);
}
TimePoint SyncerCore::next_deadline() const { return impl_->next_deadline(); }
std::shared_ptr<const FragmentState> SyncerCore::fragment(FragmentId fragment) const {
  return fragment < impl_->slots.size() ? impl_->slots[fragment].state : nullptr;
}
std::shared_ptr<const FragmentState> SyncerCore::newest(FragmentId fragment) const { return impl_->newest(fragment); }
const Plan& SyncerCore::plan() const { return impl_->plan; }
const Layout& SyncerCore::layout() const {
  static const Layout none;
  return impl_->layout ? *impl_->layout : none;
}
std::uint64_t SyncerCore::epoch() const { return impl_->epoch; }
std::uint64_t SyncerCore::rounds_merged() const { return impl_->rounds_merged; }
std::uint64_t SyncerCore::payload_bytes_held() const { return impl_->payload_bytes_held(); }
std::string SyncerCore::status_json(TimePoint now) const {
  impl_->now = now;
  return impl_->status_json();
}

SyncerCore::Impl::Impl(SyncerCoreOptions given) : options(std::move(given)), settings(options.settings) {
  settings.validate();
  if (options.shard >= options.shards) {
    throw ConfigError(fmt::format("shard: expected 0 to {} (shards = {}), got {}", options.shards - 1, options.shards,
                                  options.shard));
  }
  if (options.saved) take_up(std::exchange(options.saved, nullptr));
}

bool SyncerCore::Impl::owns(FragmentId p) const {
  return p < plan.size() && plan.fragments[p].shard == options.shard;
}

std::shared_ptr<const FragmentState> SyncerCore::Impl::newest(FragmentId p) const {
  if (p >= slots.size()) return nullptr;
  return !slots[p].state && slots[p].saved ? slots[p].saved->state : slots[p].state;
}

std::uint32_t SyncerCore::Impl::owned_fragments(std::uint32_t of_first) const {
  std::uint32_t count = 0;
  for (FragmentId p = 0; p < std::min(of_first, plan.size()); ++p) count += owns(p);
  return count;
}

std::uint32_t SyncerCore::Impl::fragments_without_weights() const {
  std::uint32_t count = 0;
  for (FragmentId p = 0; p < plan.size(); ++p) count += owns(p) && !slots[p].state;
  return count;
}

void SyncerCore::Impl::send(PeerId peer, MessageType type, const Session* session, std::string body,
                            FragmentId fragment, std::uint64_t offset, std::uint8_t flags) {
  OutFrame frame;
  frame.header.type = type;
  frame.header.epoch = epoch;
  frame.header.fragment = fragment;
  frame.header.shard = options.shard;
  frame.header.offset = offset;
  frame.header.flags = flags;
  if (session) {
    frame.header.session = session->id;
    frame.header.incarnation = session->account->incarnation;
    frame.header.others_tokens = tokens_of_others(*session);
    frame.header.run_clock = progress.clock;
  }
  frame.body = std::move(body);
  actions.push_back(SendTo{peer, std::move(frame)});
}

std::vector<SyncerAction> SyncerCore::Impl::handle(const SyncerEvent& event, TimePoint time) {
  now = time;
  pacing_now.reset();
  if (started < 0.0) {
    started = now;
    record(nlohmann::json{{"event", "start"}, {"epoch", epoch}, {"settings", settings.to_map()}});
    obey_stored_orders();
    say_gains();
    if (layout) announce_layout();  // that of an earlier life
  }
  std::visit(
      [this](const auto& e) {
        using E = std::decay_t<decltype(e)>;
        if constexpr (std::is_same_v<E, FrameEvent>) on_frame(e);
        if constexpr (std::is_same_v<E, PeerGoneEvent>) {
          probes.gone(e.peer);
          if (shown.peer == e.peer) shown = {};
          on_reader_gone(e.peer);
          on_peer_gone(e.peer, e.why);
        }
        if constexpr (std::is_same_v<E, ScreenDone>) on_screen_done(e);
        if constexpr (std::is_same_v<E, MergeDone>) on_merge_done(e);
        if constexpr (std::is_same_v<E, InitDone>) on_init_done(e);
        if constexpr (std::is_same_v<E, Persisted>) on_persisted(e);
        if constexpr (std::is_same_v<E, ShutdownEvent>) {
          if (!shutdown_at) {
            shutdown_at = now + e.give_up_after_s;
            log(LogLevel::kInfo, fmt::format("stopping: {} open round(s), waiting at most {:.1f} s", rounds.size(),
                                             e.give_up_after_s));
          }
        }
      },
      event);
  const auto* frame = std::get_if<FrameEvent>(&event);
  const bool quiet = std::exchange(nothing_new, false) || (frame && changes_nothing(*frame));
  if (!quiet || !dead.empty() || now >= next_tick) {
    on_tick();
    next_tick = next_deadline();
  }
  for (const SessionId id : dead) sessions.erase(id);
  dead.clear();
  settle_superseded();
  for (SyncerAction& action : actions) {
    if (auto* out = std::get_if<SendTo>(&action)) out->frame.header.colour = cut ? cut->colour : 0;
  }
  return std::exchange(actions, {});
}

// Signs of life. With the chunks in the middle of a transfer (nothing_new) they are most of all frames: nothing that rounds go
// by has changed, and what is due by time comes with a Tick. So they cost the same however many learners there are.
bool SyncerCore::Impl::changes_nothing(const FrameEvent& frame) {
  switch (frame.header.type) {
    case MessageType::kCredit:
    case MessageType::kHeartbeat:
    case MessageType::kStatus:
    case MessageType::kDonorRequest:
    case MessageType::kProbe: return true;
    default: return false;
  }
}

void SyncerCore::Impl::on_frame(const FrameEvent& frame) {
  const Header& header = frame.header;
  if (header.type == MessageType::kStatus) {
    send(frame.peer, MessageType::kStatusReply, nullptr, status_json());
    return;
  }
  if (header.type == MessageType::kProbe) return on_probe(frame);
  if (header.type == MessageType::kCtl) return on_ctl(frame);
  if (header.type == MessageType::kMarker) return on_marker(frame);
  if (header.type == MessageType::kDonorOffer) return on_donor_offer(frame);
  if (header.type == MessageType::kDonorRequest) return on_donor_request(frame);
  if (header.type == MessageType::kHello) return on_hello(frame);
  if (header.shard != options.shard) {
    const std::string text = fmt::format("{} for syncer shard {}; this is shard {} of {}", message_name(header.type),
                                         header.shard, options.shard, options.shards);
    if (Session* session = session_of(frame.peer)) return violation(*session, text);
    return reject(frame.peer, "shard", text);
  }
  if (header.type == MessageType::kLane) return on_lane(frame);
  Session* session = session_of(frame.peer);
  if (!session || header.session != session->id) {
    // Frames queued by a DEALER reach a restarted syncer before any HELLO does.
    send(frame.peer, MessageType::kRehello, nullptr, {});
    return;
  }
  meet_colour(header.colour);
  // The control connection alone shows life: it has the heartbeats, and may be dead while bulk is not.
  if (frame.peer == session->control) session->liveness.heard(now);
  // Of the first part CREDIT and MISS come on the control connection, of the others on their own.
  BulkLane* own = lane_of(*session, frame.peer);
  if (own) own->liveness.heard(now);
  BulkLane& lane = own ? *own : session->lanes.front();
  const bool control_only = header.type == MessageType::kStep || header.type == MessageType::kFinish ||
                            header.type == MessageType::kGoodbye;
  if (own && own != &session->lanes.front() && control_only) {
    return violation(*session, fmt::format("{} on the bulk connection of part {}", message_name(header.type),
                                           own - session->lanes.data()));
  }
  session->account->last_contact = now;
  if (!pending_hellos.empty()) resolve_pending(session->id, true);

  const bool transfers = header.type == MessageType::kBegin || header.type == MessageType::kChunk;
  if (transfers && (!own || header.lane >= own->peers.size() || own->peers[header.lane] != frame.peer)) {
    return violation(*session, fmt::format("{} names lane {} and came on another connection", message_name(header.type),
                                           header.lane));
  }

  std::string why;
  const auto malformed = [&] { violation(*session, fmt::format("{}: {}", message_name(header.type), why)); };
  switch (header.type) {
    case MessageType::kStep:
      if (const auto step = decode_step(frame.payload, &why)) on_step(*session, *step); else malformed();
      break;
    case MessageType::kHeartbeat:
      if (own) break;  // a sign of life is all it is
      if (const auto beat = decode_heartbeat(frame.payload, &why)) on_heartbeat(*session, *beat); else malformed();
      break;
    case MessageType::kCredit:
      lane.downlink.grant(header.offset, header.total);
      if (header.total > lane.acknowledged) {
        session->link.acknowledged(header.total - std::exchange(lane.acknowledged, header.total), now);
      }
      if (&lane == &session->lanes.front()) note_delivery(*session, header.total);
      pump(*session);
      give_turns();
      break;
    case MessageType::kBegin:
      if (const auto begin = decode_begin(frame.payload, &why)) on_begin(*session, lane, header, *begin); else malformed();
      break;
    case MessageType::kChunk:
      on_chunk(*session, lane, header, frame.payload);
      break;
    case MessageType::kDonorChunk:
      on_donor_chunk(*session, frame);
      break;
    case MessageType::kMiss:
      on_miss(*session, lane, header.fragment, (header.flags & kMissIdle) != 0);
      break;
    case MessageType::kFinish:
      on_finish(*session, header);
      break;
    case MessageType::kGoodbye:
      end_session(session->id, "said goodbye", true);
      break;
    default:
      why = "not a message a learner sends";
      malformed();
  }
}

// Everything that depends on time or on what just changed. Idempotent.
void SyncerCore::Impl::on_tick() {
  if (stopped) return;
  std::vector<std::pair<SessionId, std::string>> silent;
  for (auto& [id, session] : sessions) {
    if (session.control == 0) continue;
    std::string who;
    serve_lanes(session, &who);
    if (!who.empty()) silent.emplace_back(id, who);
    if (session.liveness.silent(now)) {
      silent.emplace_back(id, "silent");
      session.account->unheard += !session.liveness.heard_once();
    } else if (session.liveness.must_speak(now) || progress_is_news(session)) {
      session.liveness.said(now);
      session.told_tokens = tokens_of_others(session);
      send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{}));
    }
  }
  for (const auto& [id, who] : silent) {
    end_session(id, fmt::format("{} for {:.1f} s", who, settings.heartbeat_timeout_s), true);
  }
  std::vector<PendingHello> expired;
  for (const auto& [peer, pending] : pending_hellos) {
    if (now >= pending.deadline) expired.push_back(pending);
  }
  for (const auto& pending : expired) resolve_pending(pending.probed, false);
  if (settings.bandwidth_cap_bytes_per_s > 0) serve_cap();
  give_turns();
  for (auto& [reader, relay] : relays) pass_credit(relay);
  drop_idle_cut();
  grow_if_agreed(0);
  if (elect_at && now >= *elect_at) elect_anchors();

  const auto clock = clock_now();
  const Seconds step = xi_step();
  if (settings.trigger == Trigger::kArrival) {
    open_on_arrival();
    pull_due();
  } else {
    open_rounds(clock, step);
    pull_contributors();
  }
  collect_rest();
  open_last_rounds();
  check_rounds(step);
  answer_stays();
  update_armed(clock, step);
  say_waiting();

  const bool working = std::any_of(rounds.begin(), rounds.end(),
                                   [](const auto& r) { return r.second.phase != RoundPhase::kCollecting; });
  if (shutdown_at && (rounds.empty() || now >= *shutdown_at || (live_sessions() == 0 && !working))) {
    stopped = true;
    std::string text = rounds.empty() ? std::string("stopped: no round was left open")
                                      : fmt::format("stopped: gave up {} open round(s)",
                                                    rounds.size());
    for (auto& [id, session] : sessions) {
      if (session.control != 0) send(session.control, MessageType::kGoodbye, &session, {});
    }
    record(nlohmann::json{{"event", "stop"}, {"text", text}});
    log(LogLevel::kInfo, text);
    actions.push_back(Stopped{text});
  }
}

// What bandwidth_cap_bytes_per_s has held up, as far as there is room again.
void SyncerCore::Impl::serve_cap() {
  for (auto& [id, session] : sessions) {
    for (BulkLane& lane : session.lanes) {
      if (session.control != 0) grant(session, lane);
    }
  }
  pump_by_turns();
}

// How far outer steps go, before the first one is made.
void SyncerCore::Impl::say_gains() {
  const OuterGain gain = outer_gain(outer_options(settings));
  const std::string reach =
      settings.outer_optimizer == OuterKind::kAdam
          ? fmt::format("an outer step moves a weight by about outer_lr = {} at most", settings.outer_lr)
          : fmt::format("the first outer step is {:.3g} x the merged change, in the long run {:.3g} x",
                        gain.first, gain.long_run);
  log(LogLevel::kInfo, fmt::format("preset {}, outer optimizer {}: {}", settings.get("preset"),
                                   settings.get("outer_optimizer"), reach));
  for (const auto& warning : outer_warnings(settings)) log(LogLevel::kWarning, warning);
}

// What keeps outer steps from happening, once it has lasted, and then every so often: with too few learners the others
// train on alone, and nothing else would look wrong.
void SyncerCore::Impl::say_waiting() {
  const std::string text = live_sessions() > 0 && !somebody_stays() ? waiting_text() : std::string();
  if (!stuck.due(!text.empty(), now)) return;
  log(LogLevel::kWarning, "waiting: " + text);
}

TimePoint SyncerCore::Impl::next_deadline() const {
  TimePoint at = kNever;
  if (stopped) return at;
  for (const auto& [id, session] : sessions) {
    at = std::min(at, session.liveness.deadline());
    for (std::size_t part = 1; part < session.lanes.size(); ++part) {
      if (session.lanes[part].first() != 0) at = std::min(at, session.lanes[part].liveness.deadline());
    }
    if (!stalled(session)) at = std::min(at, session.last_step + stall_after_s(session.step_s.value_or(0.0)));
  }
  for (const auto& [peer, pending] : pending_hellos) at = std::min(at, pending.deadline);
  for (const auto& [id, round] : rounds) {
    // One that has passed was looked at: the round waits for something else (lockstep, a member that went).
    if (round.phase == RoundPhase::kCollecting && round.deadline && *round.deadline > now) at = std::min(at, *round.deadline);
  }
  if (links_busy_until) at = std::min(at, *links_busy_until);
  if (const TimePoint until = awaited_until(); until > now) at = std::min(at, until);
  if (elect_at) at = std::min(at, *elect_at);
  for (const CatchUp::Turn& turn : catch_up.turns) at = std::min(at, turn.until);
  for (const TokenBucket* cap : {&up_cap, &down_cap}) {
    if (!cap->open(now)) at = std::min(at, cap->opens_at());
  }
  at = std::min(at, stuck.next());
  if (shutdown_at) at = std::min(at, *shutdown_at);
  return at;
}

}  // namespace diloco
