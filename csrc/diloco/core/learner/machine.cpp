#include "diloco/core/learner/machine.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

namespace diloco::learner_core {

std::vector<LearnerAction> LearnerMachine::handle(const LearnerEvent& event, TimePoint time) {
  count_time(time - now());
  context().set_time(time);
  if (!started_) {
    started_ = true;
    for (auto& link : links_) link.away_since = link.retry_at = now();
  }
  std::visit(
      [this](const auto& e) {
        using E = std::decay_t<decltype(e)>;
        if constexpr (std::is_same_v<E, ChannelUp>) connections_.on_channel_up(links_.at(e.shard), e.channel);
        if constexpr (std::is_same_v<E, ChannelDown>) connections_.on_channel_down(links_.at(e.shard), e);
        if constexpr (std::is_same_v<E, ChannelFrame>) on_frame(e);
        if constexpr (std::is_same_v<E, ChannelBytes>) links_.at(e.shard).lane_watch.heard(lane_of(e.channel), now());
        if constexpr (std::is_same_v<E, Boundary>) boundaries_.on_boundary(e);
        if constexpr (std::is_same_v<E, IslandPlanned>) lead_.on_island_planned(e);
        if constexpr (std::is_same_v<E, Grow>) connections_.on_grow(e);
        if constexpr (std::is_same_v<E, StagesDone>) boundaries_.on_stages_done(e.late);
        if constexpr (std::is_same_v<E, Recheck>) boundaries_.on_recheck();
        if constexpr (std::is_same_v<E, CopiesDone>) staging_.on_copies_done();
        if constexpr (std::is_same_v<E, AdoptsDone>) adoptions_.on_adopts_done();
        if constexpr (std::is_same_v<E, JoinAdopt>) adoptions_.adopt_ready(/*at_once=*/true);
        if constexpr (std::is_same_v<E, FinishEvent>) leaving_.on_finish(e);
        if constexpr (std::is_same_v<E, CloseEvent>) leaving_.on_close(e);
        if constexpr (std::is_same_v<E, MovedToDevice>) context().begin_preparing();
        if constexpr (std::is_same_v<E, LossReported>) context().counters().loss = e.loss;
        if constexpr (std::is_same_v<E, ActivityBegun>) context().counters().activity = e.activity;
        if constexpr (std::is_same_v<E, BatchesReported>) connections_.on_batches(e.digest);
        if constexpr (std::is_same_v<E, ScriptReported>) connections_.on_script(e);
        if constexpr (std::is_same_v<E, OptimizerReported>) connections_.on_optimizer(e);
        if constexpr (std::is_same_v<E, StopEarly>) connections_.stop_early();
      },
      event);
  on_time();
  return context().take_actions();
}

// A learner that holds is waiting for new weights.
void LearnerMachine::count_time(Seconds passed) {
  if (passed <= 0.0 || !links_.begin()->up()) return;
  LearnerContext::Counters& counters = context().counters();
  if (counters.activity == Activity::kEvaluating) {
    counters.spent.evaluating_s += passed;
  } else if (counters.activity == Activity::kDownloading || boundaries_.holding()) {
    counters.spent.downloading_s += passed;
  }
}

TimePoint LearnerMachine::next_deadline() const {
  constexpr TimePoint kNever = 1e300;
  if (context().closed()) return kNever;
  if (context().closing()) return *context().closing();
  if (context().out()) return kNever;
  TimePoint at = context().finish_by() && *context().finish_by() > now() ? *context().finish_by() : kNever;
  for (const auto& link : links_) {
    if (link.welcomed()) at = std::min(at, link.liveness.deadline());
    if (!link.up()) at = std::min(at, link.down() ? link.retry_at : link.attempt_deadline);
    if (!link.up() && options().give_up_after_s > 0.0 && started_) {
      at = std::min(at, link.away_since + options().give_up_after_s);
    }
  }
  return at;
}

bool LearnerMachine::joined() const {
  if (!std::ranges::all_of(links_, &ShardLink::up)) return false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const LearnerFragment& fragment = fragments_[p];
    const bool coming = fragment.ready && !island();
    if (!links_.serves(links_.of(p), p)) continue;
    if (!coming && fragment.adopted.epoch != links_.of(p).epoch) return false;
  }
  return true;
}

LearnerStats LearnerMachine::stats() const {
  LearnerStats out;
  out.state = state();
  out.has_first_shard = links_.begin()->up();
  out.steps = steps();
  out.tokens = tokens();
  out.clock = clock();
  out.run_clock = context().progress().clock;
  out.run_tokens = context().progress().tokens;
  out.adoptions = adoptions_.count();
  out.contributions_sent = uploads_.contributions_sent();
  out.copies_staged = staging_.copies_staged();
  out.staged_bytes = staging_.image_bytes();
  out.residual_bytes = staging_.residual_bytes();
  for (const auto& link : links_) {
    if (!link.up() && out.trouble.empty()) out.trouble = link.trouble;
    out.epoch = std::max(out.epoch, link.epoch);
    out.reconnects += link.reconnects;
    out.arriving_bytes += link.bulk.arriving_bytes();
    for (const auto& [reason, count] : link.discarded) {
      (reason == reason_name(DiscardReason::kAbsent) ? out.tokens_absent : out.discarded[reason]) += count;
    }
  }
  for (const auto& fragment : fragments_) {
    out.tokens_outstanding += fragment.ledger.outstanding(tokens());
    out.tokens_merged += fragment.ledger.merged_tokens();
    out.contributions_merged += fragment.ledger.merged_contributions();
    out.versions.push_back(fragment.adopted);
    for (const auto& image : fragment.ledger.sent()) out.sent_image_bytes += image.staged.image->bytes->size();
    if (fragment.ready) out.arriving_bytes += fragment.ready->bytes->size();
  }
  return out;
}

void LearnerMachine::on_frame(const ChannelFrame& frame) {
  ShardLink& link = links_.at(frame.shard);
  if (context().closed() || context().out() || link.down() || link.state == ShardLink::State::kConnecting) return;
  const Header& header = frame.header;
  if (frame.channel == Channel::kControl) {
    link.liveness.heard(now());
  } else {
    link.lane_watch.heard(lane_of(frame.channel), now());
  }
  if (header.type == MessageType::kReject) {
    std::string why;
    const auto reject = decode_reject(frame.payload, &why);
    if (reject && (reject->code == kStaleSyncer || reject->code == kOtherTimeline)) {
      if (!std::exchange(link.told_stale, true)) link.told_away = false;  // worth another line
      return connections_.lose(link, reject->text, false);
    }
    return connections_.refuse(reject ? *reject : Reject{"malformed", "the syncer refused this learner without a readable reason"});
  }
  if (header.type == MessageType::kRehello) {
    const bool may_have_grown = model_.layout().tensors.size() < options().layout.tensors.size();
    return may_have_grown ? connections_.greet_again(link) : connections_.lose(link, "it asks for a new handshake", true);
  }
  if (header.shard != link.shard) {
    return connections_.broken(link, header.type,
                               fmt::format("it is of shard {}, this is the connection to shard {}", header.shard, link.shard));
  }
  if (header.type == MessageType::kWelcome) {
    return link.state == ShardLink::State::kGreeting ? connections_.on_welcome(link, header, frame.payload)
                                                     : connections_.broken(link, header.type, "out of place");
  }
  if (header.session != link.session || link.session == 0) return;  // of an earlier session
  link.epoch = std::max(link.epoch, header.epoch);                  // another learner may have forced a later one
  counters().colour_met = std::max(counters().colour_met, header.colour);
  // A restarted syncer learns the run's tokens with the weights, which can overtake its heartbeat. Later, bulk frames may be outdated.
  if (frame.channel == Channel::kControl || (header.type == MessageType::kBegin && steps() == 0))
    context().hear_progress(link.shard, header);
  if (steps() - std::exchange(link.heard_at_step, steps()) > settings().sync_every) link.back_at_step = steps();
  on_message(link, frame);
}

void LearnerMachine::on_message(ShardLink& link, const ChannelFrame& frame) {
  const Header& header = frame.header;
  std::string why;
  const auto bad = [&](const std::string& text) { connections_.broken(link, header.type, text); };
  const auto usable = [&](const auto& message) {
    if (!message) return false;
    if (links_.serves(link, message->fragment)) return true;
    why = fmt::format("fragment {} is not one of this shard's", message->fragment);
    return false;
  };
  const bool transfers = header.type == MessageType::kBegin || header.type == MessageType::kChunk;
  if (transfers && (frame.channel == Channel::kControl || header.lane != lane_of(frame.channel))) {
    return bad(fmt::format("it names lane {} and came on another connection", header.lane));
  }
  switch (header.type) {
    case MessageType::kHeartbeat:
      if (const auto beat = decode_heartbeat(frame.payload, &why)) return connections_.on_heartbeat(link, header, *beat);
      break;
    case MessageType::kArm:
      if (const auto arm = decode_arm(frame.payload, &why)) return staging_.on_arm(link, *arm);
      break;
    case MessageType::kPull:
      if (const auto pull = decode_pull(frame.payload, &why); usable(pull)) return uploads_.on_pull(link, header, *pull);
      break;
    case MessageType::kCredit:
      link.bulk.grant(header.offset);
      return uploads_.pump(link);
    case MessageType::kBegin:
      if (const auto begin = decode_begin(frame.payload, &why); usable(begin)) return downloads_.on_begin(link, header, *begin);
      break;
    case MessageType::kChunk:
      return downloads_.on_transfer(link, link.bulk.chunk(header, frame.payload));
    case MessageType::kVerdict:
      if (const auto verdict = decode_verdict(frame.payload, &why); usable(verdict)) return uploads_.on_verdict(*verdict);
      break;
    case MessageType::kObjectRequest:
      return link.shard == 0 ? emit(ObjectAsked{header, frame.payload}) : bad("only shard 0 may ask for objects");
    case MessageType::kFinish:
      return context().ask_to_finish(static_cast<double>(std::max<std::uint64_t>(header.offset, 1)) / 1000.0);
    case MessageType::kFinishAck:
      return leaving_.on_finish_ack(link, frame);
    case MessageType::kGoodbye:
      return connections_.lose(link, "it is shutting down", false);
    default:
      why = "not a message a syncer sends";
  }
  bad(why);
}

void LearnerMachine::on_time() {
  if (context().closed()) return;
  if (context().closing()) return leaving_.leave_politely();
  if (context().out() || connections_.give_up()) return;
  for (auto& link : links_) connections_.keep_up(link);
}

const char* LearnerMachine::state() const {
  if (context().closed() || context().closing()) return "closed";
  if (context().out()) return "rejected";
  const auto joined = std::ranges::count_if(links_, [](const ShardLink& link) { return link.ever_joined; });
  if (joined == 0) return "connecting";
  if (static_cast<std::size_t>(joined) < links_.size()) return "joining";
  return std::ranges::all_of(links_, [](const ShardLink& link) { return link.up(); }) ? "training" : "away";
}

}  // namespace diloco::learner_core
