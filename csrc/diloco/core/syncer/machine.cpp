#include "diloco/core/syncer/machine.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "diloco/base/amounts.h"
#include "diloco/base/merge_rules.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

namespace {

// Marks a reason of the transport in the event log. The log line has only that reason, which speaks for itself.
constexpr std::string_view kConnectionLost = "connection lost: ";

bool changes_nothing(MessageType type) {
  switch (type) {
    case MessageType::kCredit:
    case MessageType::kHeartbeat:
    case MessageType::kStatus:
    case MessageType::kState:
    case MessageType::kLease:
    case MessageType::kFigures:
    case MessageType::kProbe:
    case MessageType::kObjectRequest:
    case MessageType::kObjectReply:
      return true;
    default:
      return false;
  }
}

}  // namespace

std::vector<SyncerAction> Machine::handle(const SyncerEvent& event, TimePoint time) {
  context().set_time(time);
  pacer_.begin_event();
  if (context().start()) {
    nlohmann::json start{{"event", "start"}, {"epoch", epoch()}, {"settings", settings().to_map()}};
    if (options().shards > 1) start["shard"] = {options().shard, options().shards};
    if (merges_isotropically(settings())) start["iso_version"] = static_cast<int>(IsoVersion::kCurrent);
    for (const auto& [name, value] : fitter_.values()) start["fitted"].push_back(name);
    record(std::move(start));
    commands_.apply_stored_commands();
    say_gains();
    if (fragments_.layout()) fragments_.announce_layout();  // that of an earlier incarnation
  }
  const bool news = dispatch(event);
  if (news || sessions_.some_have_ended() || now() >= next_tick_) {
    on_tick();
    next_tick_ = next_deadline();
  }
  sessions_.sweep();
  if (ledger_.has_superseded()) ledger_.settle_superseded(rounds_.incarnations_in_use());
  if (ledger_.retiring_is_due()) {
    ledger_.retire_oldest(rounds_.incarnations_in_use());
    write_offs_.retire();
  }
  return context().take_actions(snapshots_.held_colour());
}

TimePoint Machine::next_deadline() const {
  if (stopped_) return kNever;
  TimePoint at = std::min(
      {presence_.next_look(), admission_.probes_end_at(), publisher_.turns_end_at(), bootstrap_.elects_at(), status_.next_reminder()});
  for (const auto& [id, round] : rounds_.all()) {
    // One that has passed was looked at: the round waits for something else (lockstep, a member that went).
    if (round.phase == RoundPhase::kCollecting && round.deadline && *round.deadline > now()) at = std::min(at, *round.deadline);
  }
  at = std::min({at, pacer_.busy_until().value_or(kNever), transfers_.next_look()});
  if (const TimePoint until = budget_.awaited_until(); until > now()) at = std::min(at, until);
  for (const TokenBucket* cap : {&context().up_cap(), &context().down_cap()}) {
    if (!cap->open(now())) at = std::min(at, cap->opens_at());
  }
  if (context().shutdown_at()) at = std::min(at, *context().shutdown_at());
  return at;
}

// False if nothing that rounds go by has changed. Heartbeats and the chunks in the middle of a transfer are most of all frames,
// and so cost the same however many learners there are.
bool Machine::dispatch(const SyncerEvent& event) {
  if (const auto* frame = std::get_if<FrameEvent>(&event)) {
    mid_transfer_ = false;
    on_frame(*frame);
    return !mid_transfer_ && !changes_nothing(frame->header.type);
  }
  if (const auto* bytes = std::get_if<BytesEvent>(&event)) {
    presence_.on_bytes(bytes->peer);
    return false;
  }
  if (const auto* served = std::get_if<FileServed>(&event)) {
    transfers_.on_file_served(*served);
    return false;
  }
  if (const auto* gone = std::get_if<PeerGoneEvent>(&event)) on_peer_gone(gone->peer, gone->why);
  if (const auto* done = std::get_if<ScreenDone>(&event)) uploads_.on_screen_done(*done);
  if (const auto* done = std::get_if<MergeDone>(&event)) merging_.on_merge_done(*done);
  if (const auto* done = std::get_if<InitDone>(&event)) bootstrap_.on_init_done(*done);
  if (const auto* stored = std::get_if<Persisted>(&event);
      stored && !finishing_.on_persisted(*stored) && !bootstrap_.on_persisted(stored->fragment))
    merging_.on_persisted(stored->fragment);
  if (const auto* stop = std::get_if<ShutdownEvent>(&event); stop && !context().shutdown_at()) {
    context().shut_down_at(now() + stop->give_up_after_s);
    if (rounds_.size() > 0) {
      log(LogLevel::kInfo,
          fmt::format("stopping: waiting at most {:g} s for {}", stop->give_up_after_s, count_text(rounds_.size(), "open round")));
    }
  }
  return true;
}

void Machine::on_frame(const FrameEvent& frame) {
  const Header& header = frame.header;
  if (header.type == MessageType::kStatus) {
    sites_.asked_by(frame.admitted_as);
    send(frame.peer, MessageType::kStatusReply, nullptr, status_.json_text()).codec = header.codec;  // The shell packs it.
    return;
  }
  if (header.type == MessageType::kState) {
    sites_.asked_by(frame.admitted_as);
    send(frame.peer, MessageType::kStateReply, nullptr, encode(status_.state((header.flags & kStateInDetail) != 0)));
    return;
  }
  if (header.type == MessageType::kSite) return sites_.on_message(frame);
  if (header.type == MessageType::kProbe) return probes_.on_probe(frame);
  if (header.type == MessageType::kObjectRequest) return transfers_.on_request(frame);
  if (header.type == MessageType::kCtl) return commands_.on_ctl(frame);
  if (header.type == MessageType::kLease) return leases_.on_request(frame);
  if (header.type == MessageType::kHello) return admission_.on_hello(frame);
  if (header.shard != options().shard) {
    const std::string text = fmt::format("{} for syncer shard {}; this is shard {} of {}", message_name(header.type), header.shard,
                                         options().shard, options().shards);
    if (Session* session = sessions_.of_peer(frame.peer)) return violation(*session, text);
    return reject(frame.peer, "shard", text);
  }
  if (header.type == MessageType::kFigures) return metrics_.on_report(frame);
  if (header.type == MessageType::kLane) return admission_.on_lane(frame);
  Session* session = sessions_.of_peer(frame.peer);
  if (!session || header.session != session->id) {
    // Frames queued by a DEALER reach a restarted syncer before any HELLO does.
    send(frame.peer, MessageType::kRehello, nullptr, {});
    return;
  }
  on_session_frame(*session, frame);
}

void Machine::on_session_frame(Session& session, const FrameEvent& frame) {
  const Header& header = frame.header;
  snapshots_.meet_colour(header.colour);
  if (frame.peer == session.control) session.liveness.heard(now());
  // Of the first part CREDIT and MISS come on the control connection, of the others on their own.
  BulkLane* own = session.lane_of(frame.peer);
  if (own) own->heard(frame.peer, now());
  BulkLane& lane = own ? *own : session.lanes.front();
  const bool control_only =
      header.type == MessageType::kStep || header.type == MessageType::kFinish || header.type == MessageType::kGoodbye;
  if (own && own != &session.lanes.front() && control_only) {
    return violation(session, fmt::format("{} on the bulk connection of part {}", message_name(header.type), own - session.lanes.data()));
  }
  session.account->last_contact = now();
  admission_.hear_holder(session, header);

  const bool transfers = header.type == MessageType::kBegin || header.type == MessageType::kChunk;
  if (transfers && (!own || header.lane >= own->peers.size() || own->peers[header.lane] != frame.peer)) {
    return violation(session, fmt::format("{} names lane {} and came on another connection", message_name(header.type), header.lane));
  }

  std::string why;
  switch (header.type) {
    case MessageType::kStep:
      if (const auto step = decode_step(frame.payload, &why)) return presence_.on_step(session, *step, header.offset);
      break;
    case MessageType::kHeartbeat:
      if (own || header.transfer != 0) return;  // On a lane, and as the answer to a probe, it only shows that the peer is alive.
      if (const auto beat = decode_heartbeat(frame.payload, &why)) {
        if (presence_.on_heartbeat(session, *beat)) next_tick_ = now();
        if (session.control != 0) guard_.review_loss(session);
        return;
      }
      break;
    case MessageType::kCredit:
      return publisher_.on_credit(session, lane, header);
    case MessageType::kBegin:
      if (const auto begin = decode_begin(frame.payload, &why)) return uploads_.on_begin(session, lane, header, *begin);
      break;
    case MessageType::kChunk:
      mid_transfer_ = !uploads_.on_chunk(session, lane, header, frame.payload);
      return;
    case MessageType::kObjectReply:
      return transfers_.on_reply(session, frame);
    case MessageType::kMiss:
      return uploads_.on_miss(session, lane, header.fragment, (header.flags & kMissIdle) != 0);
    case MessageType::kFinish:
      return finishing_.on_finish(session, header);
    case MessageType::kGoodbye:
      return end_session(session.id, "said goodbye", true);
    default:
      why = "not a message a learner sends";
  }
  violation(session, fmt::format("{}: {}", message_name(header.type), why));
}

void Machine::on_peer_gone(PeerId peer, const std::string& why) {
  probes_.on_peer_gone(peer);
  transfers_.on_peer_gone(peer);
  admission_.newcomer_gone(peer);
  if (Session* session = sessions_.of_peer(peer)) end_session(session->id, std::string(kConnectionLost) + why, true);
}

void Machine::end_session(SessionId id, const std::string& why, bool cut) {
  Session* found = sessions_.find_live(id);
  if (!found) return;
  Session& session = *found;
  sessions_.close(session, why, cut);
  write_offs_.on_left(*session.account);
  transfers_.on_holder_gone(id, why);
  for (auto& [number, round] : rounds_.all()) {
    // What was not delivered is gone with the connection; if the learner returns in time it is asked again.
    if (round.waiting.erase(id) > 0) round.pulled.erase(session.account->learner);
  }
  bootstrap_.give_up_anchors(id);
  record(nlohmann::json{
      {"event", "leave"}, {"learner", session.account->learner}, {"incarnation", hex(session.account->incarnation)}, {"why", why}});
  const std::string reason = why.starts_with(kConnectionLost) ? why.substr(kConnectionLost.size()) : why;
  log(LogLevel::kInfo, fmt::format("learner '{}' left: {}", session.account->learner, reason));
  admission_.admit_successor(id);
  bootstrap_.elect_anchors();
}

// Everything that depends on time or on what just changed. Idempotent.
void Machine::on_tick() {
  if (stopped_) return;
  leases_.catch_up();
  if (write_offs_.review()) leases_.settle();
  presence_.watch();
  admission_.expire_probes();
  if (settings().bandwidth_cap_bytes_per_s > 0) serve_cap();
  publisher_.give_turns();
  transfers_.serve();
  growth_.grow_if_agreed(0);
  finishing_.count_claims();
  if (write_offs_.review()) leases_.settle();  // Silence may have ended sessions, and claims may have spent the budget.
  bootstrap_.watch();

  const auto clock = sessions_.clock_now();
  const Seconds step = sessions_.xi_step();
  if (settings().trigger == Trigger::kArrival) {
    merging_.open_on_arrival();
    collector_.pull_due();
  } else {
    merging_.open_rounds(clock, step);
    collector_.pull_contributors();
  }
  finishing_.collect_rest();
  finishing_.open_last_rounds();
  merging_.check_rounds(step);
  publisher_.catch_up();
  finishing_.answer_stays();
  if (sites_.is_final()) finishing_.rest_on_shadows();
  collector_.update_armed(clock, step);
  presence_.tell_news();
  status_.say_inner_scale();
  status_.say_waiting();
  if (context().shutdown_at()) stop_if_done();
}

// What bandwidth_cap_bytes_per_s has held up, as far as there is room again.
void Machine::serve_cap() {
  for (auto& [id, session] : sessions_.all()) {
    for (BulkLane& lane : session.lanes) {
      if (session.control != 0) uploads_.grant(session, lane);
    }
  }
  publisher_.pump_by_turns();
}

void Machine::stop_if_done() {
  if (rounds_.all().empty() || now() >= *context().shutdown_at() || (sessions_.live_count() == 0 && rounds_.all_are_collecting())) {
    stopped_ = true;
    finishing_.rest_on_shadows();
    std::string text = rounds_.all().empty() ? std::string("stopped: no round was left open")
                                             : fmt::format("stopped: gave up {} open round(s)", rounds_.size());
    for (const Session& session : sessions_.live()) send(session.control, MessageType::kGoodbye, &session, {});
    record(nlohmann::json{{"event", "stop"}, {"text", text}});  // its wording is part of the format
    log(LogLevel::kInfo, rounds_.all().empty() ? text : "stopped: gave up " + count_text(rounds_.size(), "open round"));
    emit(Stopped{text});
  }
}

// How far outer steps go, before the first one is made.
void Machine::say_gains() {
  const OuterGain gain = outer_gain(outer_options(settings()));
  std::string reach = fmt::format("an outer step scales the merged pseudo-gradient by {:.3g}", gain.first);
  if (std::abs(gain.long_run - gain.first) > 0.005 * gain.first) {
    reach += fmt::format(" at first, and by {:.3g} once momentum has built up", gain.long_run);
  }
  if (settings().outer_optimizer == OuterKind::kAdam) {
    reach = fmt::format("an outer step moves a weight by about outer_lr = {} at most", settings().outer_lr);
  }
  if (rule::adapts(settings())) reach = "the outer step size adapts to the run, and `diloco status` shows it";
  log(LogLevel::kInfo,
      fmt::format("preset {}, outer optimizer {}: {}", settings().get("preset"), settings().get("outer_optimizer"), reach));
  for (const auto& warning : outer_warnings(settings())) log(LogLevel::kWarning, "outer-settings", warning);
}

}  // namespace diloco::syncer_core
