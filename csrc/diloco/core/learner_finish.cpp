// The end of a learner: how far the run's budget is, delivering the rest of the work, waiting for it to come back, and goodbye.
#include <fmt/format.h>

#include <algorithm>
#include <string>

#include "diloco/core/learner_impl.h"

namespace diloco {

void LearnerCore::Impl::hear_progress(const Header& header) { others.raise_to({header.others_tokens, header.run_clock}); }

// After a restart the syncer learns the run's tokens with the weights. These can get here before its next heartbeat does.
void LearnerCore::Impl::hear_progress(const MergedTable& merged) {
  RunProgress contained;
  for (const auto& [incarnation, to] : merged) contained.add(incarnation == options.incarnation ? 0 : to);
  others.raise_to(contained);
}

RunProgress LearnerCore::Impl::progress() const {
  RunProgress all = others;
  all.add(tokens);
  all.clock = std::max(all.clock, clock);
  return all;
}

void LearnerCore::Impl::say_over_budget() {
  constexpr std::uint64_t kSayAt = 8;  // a loop that looks at the budget may still make a step or two
  if (!budget_spent() || ++steps_over_budget != kSayAt) return;
  log(LogLevel::kWarning, fmt::format("the run's budget of max_tokens = {} is spent and this learner trains on, so its work may be "
                                      "dropped. Leave the loop when optimizer.finished is true, then call close(finish=True)",
                                      settings.max_tokens));
}

void LearnerCore::Impl::count_late(std::uint64_t late_tokens) {
  if (late_tokens == 0) return;
  tokens += late_tokens;
  actions.emplace_back(Progress{tokens});
  for (auto& link : links) report(link);
}

// The syncer asks for all that it has not got. Copies of earlier steps do not do: nothing newer will follow them.
void LearnerCore::Impl::on_finish(const FinishEvent& event) {
  if (finish_by) return;
  finish_by = now + event.within_s;
  stays = event.stays;
  count_late(event.tokens);
  for (auto& fragment : fragments) {
    if (fragment.staged && fragment.staged->to < tokens) fragment.staged.reset();
  }
  for (auto& link : links) {
    if (link.up()) say_finish(link);
  }
  on_recheck();
}

void LearnerCore::Impl::say_finish(ShardLink& link) {
  constexpr double kLongestMs = 1e15;
  const double left_ms = std::clamp(1000.0 * (finish_by.value_or(now) - now), 0.0, kLongestMs);
  send(link, Channel::kControl, MessageType::kFinish, {}, 0, static_cast<std::uint64_t>(left_ms), 0, 0, stays ? kFinishStays : 0);
}

void LearnerCore::Impl::on_finish_ack(ShardLink& link, const ChannelFrame& frame) {
  if (!finish_by || frame.header.offset != steps) return;  // it is not about all the work there is
  link.let_go = true;
  if ((frame.header.flags & kFinishSettled) == 0) return;
  link.settled.emplace(reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size());
  if ((frame.header.flags & kFinishRunEnded) == 0) return;
  std::uint64_t late = 0;
  for (FragmentId p = 0; p < fragments.size(); ++p) {
    if (!owns(link, p)) continue;
    late = std::max(late, tokens - fragments[p].from);
    fragments[p].sent.clear();
    shrink_limbo(p, DiscardReason::kStale);
    drop_local_work(p, DiscardReason::kStale);
  }
  if (late == 0) return;
  log(LogLevel::kWarning, fmt::format("the run had ended before this learner finished, so the work of its last {} tokens is dropped. "
                                      "It has the final weights, as the others do", late));
}

// As long as a syncer is there that may still ask or answer. One that is away would have to recover first, so only a learner that
// stays gives a lost connection a moment.
bool LearnerCore::Impl::must_finish() const {
  if (!finish_by || now >= *finish_by || closing || rejected || gave_up) return false;
  return std::ranges::any_of(links, [this](const ShardLink& link) {
    if (!stays) return link.up() && !link.let_go;
    return !link.settled && (link.up() || (link.ever_joined && now < link.away_since + settings.heartbeat_timeout_s));
  });
}

void LearnerCore::Impl::say_unfinished() {
  if (const auto owed = std::ranges::find(links, false, &ShardLink::let_go); owed != links.end()) {
    if (tokens == 0) return;
    log(LogLevel::kWarning, fmt::format("leaving before the {} has all the work: {}; the rest is lost", name_of(*owed),
                                        owed->up() ? "delivery has not ended in time (flush_s)" : "it is away"));
    return;
  }
  const auto open = std::ranges::find_if(links, [](const ShardLink& link) { return !link.settled || !link.settled->empty(); });
  if (!stays || open == links.end()) return;
  const std::string why = open->settled.value_or(open->up() ? "the time limit (flush_s) is over" : "the syncer is away");
  std::uint64_t unmerged = 0;
  for (const auto& fragment : fragments) unmerged = std::max(unmerged, tokens - fragment.from + fragment.limbo_to - fragment.limbo_from);
  if (unmerged == 0) {
    log(LogLevel::kWarning, fmt::format("all work is merged, but the global weights here may not be the last ones: {}. `diloco export` "
                                        "gives those", why));
    return;
  }
  log(LogLevel::kWarning, fmt::format("the work of the last {} tokens is delivered, but has not come back merged: {}. The model keeps its "
                                      "local weights, and the global ones here lack that work. `diloco export` has it once the syncer "
                                      "has merged it", unmerged, why));
}

void LearnerCore::Impl::on_close(const CloseEvent& event) {
  count_late(event.tokens);
  if (closing) return;
  closing = now + event.flush_s;
  if (finish_by) say_unfinished();
}

// Everything that was sent goes out, then GOODBYE; then the syncer closes the connections. If this side did, the end of the
// bulk connection might overtake the GOODBYE on the other.
void LearnerCore::Impl::leave_politely() {
  const bool late = now >= closing.value_or(now);
  const bool flushed = std::ranges::all_of(links, [](const ShardLink& link) { return !link.up() || link.uplink.idle(); });
  if (!said_goodbye && !flushed && !late) return;
  for (auto& link : links) {
    if (!said_goodbye && link.up()) send(link, Channel::kControl, MessageType::kGoodbye, {});
  }
  said_goodbye = true;
  if (std::ranges::any_of(links, &ShardLink::up) && !late) return;
  closed = true;
  actions.emplace_back(Closed{});
}

}  // namespace diloco
