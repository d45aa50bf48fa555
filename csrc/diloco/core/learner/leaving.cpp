#include "diloco/core/learner/leaving.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::learner_core {

// The syncer asks for all that it has not got. Copies of earlier steps do not do: nothing newer will follow them.
void Leaving::on_finish(const FinishEvent& event) {
  context().finish(event);
  count_late(event.tokens);
  for (auto& fragment : fragments_) {
    if (fragment.staged && fragment.staged->to < tokens()) fragment.staged.reset();
  }
  for (auto& link : links_) {
    link.let_go = false;
    link.settled.reset();
    if (link.up()) links_.say_finish(link);
  }
  boundaries_.on_recheck();
}

void Leaving::on_finish_ack(ShardLink& link, const ChannelFrame& frame) {
  if (!context().finish_by() || frame.header.offset != steps()) return;  // it is not about all the work there is
  link.let_go = true;
  link.merged_to = fragments_.merged_to(link);
  for (auto& other : links_) {
    if (&other != &link) links_.report(other);  // They learn what this shard has received.
  }
  if ((frame.header.flags & kFinishSettled) == 0) return;
  link.settled.emplace(reinterpret_cast<const char*>(frame.payload.data()), frame.payload.size());
  if ((frame.header.flags & kFinishRunEnded) == 0) return;
  std::uint64_t late = 0;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!links_.owns(link, p)) continue;
    late = std::max(late, tokens() - fragments_[p].ledger.from());
    fragments_[p].ledger.forget_copies([](const SentImage&) { return true; });
    fragments_.discard(fragments_[p].ledger.shrink_limbo(DiscardReason::kStale));
    fragments_.drop_local_work(p, DiscardReason::kStale);
  }
  if (late == 0) return;
  log(LogLevel::kWarning, "run-ended-first",
      fmt::format("the run had ended before this learner finished, so the updates of its last {} tokens are dropped. "
                  "It has the final weights, as the others do",
                  late));
}

void Leaving::on_close(const CloseEvent& event) {
  count_late(event.tokens);
  if (context().closing()) return;
  context().close_within(event.flush_s);
  if (context().finish_by()) say_unfinished();
}

// Everything that was sent goes out, then GOODBYE; then the syncer closes the connections. If this side did, the end of the
// bulk connection might overtake the GOODBYE on the other.
void Leaving::leave_politely() {
  const bool late = now() >= context().closing().value_or(now());
  const bool flushed = std::ranges::all_of(links_, [](const ShardLink& link) { return !link.up() || link.bulk.flushed(); });
  if (!said_goodbye_ && !flushed && !late) return;
  for (auto& link : links_) {
    if (!said_goodbye_ && link.up()) links_.send(link, Channel::kControl, {.type = MessageType::kGoodbye});
  }
  said_goodbye_ = true;
  if (std::ranges::any_of(links_, &ShardLink::up) && !late) return;
  context().set_closed();
  emit(Closed{});
}

void Leaving::count_late(std::uint64_t late_tokens) {
  if (late_tokens == 0) return;
  counters().tokens += late_tokens;
  emit(Progress{tokens()});
  for (auto& link : links_) links_.report(link);
}

void Leaving::say_unfinished() {
  if (const auto owed = std::ranges::find(links_, false, &ShardLink::let_go); owed != links_.end()) {
    if (tokens() == 0) return;
    log(LogLevel::kWarning, "work-not-delivered",
        fmt::format("leaving before the {} has all updates: {}; the rest are lost", links_.name_of(*owed),
                    owed->up() ? "delivery has not ended in time" : "it is unreachable"));
    return;
  }
  const auto open = std::ranges::find_if(links_, [](const ShardLink& link) { return !link.settled || !link.settled->empty(); });
  if (!context().stays() || open == links_.end()) return;
  const char* const cut_short = now() < *context().finish_by() ? "the wait was interrupted" : "the time limit is over";
  const std::string why = open->settled.value_or(open->up() ? cut_short : "the syncer is unreachable");
  std::uint64_t unmerged = 0;
  for (const auto& fragment : fragments_) unmerged = std::max(unmerged, fragment.ledger.outstanding(tokens()));
  if (unmerged == 0) {
    log(LogLevel::kWarning, "weights-not-final",
        fmt::format("all work is merged, but the global weights here may not be the last ones: {}. `diloco export` "
                    "gives those",
                    why));
    return;
  }
  log(LogLevel::kWarning, "weights-not-final",
      fmt::format("the updates of the last {} tokens are delivered, but have not returned merged: {}. The model keeps "
                  "its local weights, so take the global ones from `diloco export`",
                  unmerged, why));
}

}  // namespace diloco::learner_core
