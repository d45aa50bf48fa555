#include "diloco/core/syncer/round_table.h"

#include <algorithm>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

Round* RoundTable::find(std::uint64_t id) {
  const auto found = rounds_.find(id);
  return found == rounds_.end() ? nullptr : &found->second;
}

Round& RoundTable::add(FragmentId p, Clock clock, TimePoint opened) {
  while ((next_round_ - 1) % options().shards != options().shard) ++next_round_;  // no two shards use the same number
  Round& round = rounds_[next_round_];
  round.id = next_round_++;
  round.fragment = p;
  round.clock = clock;
  round.opened = opened;
  fragments_[p].open_round = round.id;
  return round;
}

void RoundTable::record_opening(const Round& round, const std::set<std::string>& pulled) {
  record(nlohmann::json{{"event", "open"},
                        {"round", round.id},
                        {"fragment", round.fragment},
                        {"clock", round.clock},
                        {"quorum", round.quorum},
                        {"pulled", pulled},
                        {"next_due", fragments_[round.fragment].due}});
}

// A quorum is lowered for learners that have nothing to contribute, and for outliers.
void RoundTable::lower_quorum(Round& round, std::size_t quorum) {
  if (quorum >= round.quorum) return;
  round.quorum = static_cast<std::uint32_t>(quorum);
  record(nlohmann::json{{"event", "quorum"}, {"round", round.id}, {"fragment", round.fragment}, {"quorum", round.quorum}});
}

void RoundTable::erase(const Round& round) {
  fragments_[round.fragment].open_round = 0;
  rounds_.erase(std::uint64_t{round.id});
}

void RoundTable::clear() {
  while (!rounds_.empty()) erase(rounds_.begin()->second);
  jobs_.clear();
}

// Counts the open rounds, except those of added fragments that too few learners have yet.
std::size_t RoundTable::under_way() const {
  return static_cast<std::size_t>(std::ranges::count_if(rounds_, [this](const auto& entry) {
    const Round& round = entry.second;
    return round.phase != RoundPhase::kCollecting || sessions_.enough_have(round.fragment);
  }));
}

bool RoundTable::all_are_collecting() const {
  return std::ranges::all_of(rounds_, [](const auto& entry) { return entry.second.phase == RoundPhase::kCollecting; });
}

bool RoundTable::is_screening(const Account& account, FragmentId p) const {
  return std::ranges::any_of(std::views::values(jobs_),
                             [&](const JobInfo& job) { return job.fragment == p && job.contribution.incarnation == account.incarnation; });
}

RoundView RoundTable::view_of(const Round& round) const {
  RoundView view;
  view.quorum = round.quorum;
  // At the end of a run, nobody has to reach the round's clock.
  const bool lockstep = settings().mode == Mode::kLockstep && !budget_.run_is_ending();
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    const auto& held = account.mailbox[round.fragment];
    view.complete += held.has_value();
    // In lockstep everybody is waited for in any case.
    view.fresh += held && (settings().mode == Mode::kLockstep || held->arrived > round.opened);
  }
  for (const Session& session : sessions_.live()) {
    if (round.waiting.contains(session.id) && (lockstep || !sessions_.unresponsive(session))) ++view.waited_for;
    if (!lockstep || session.finish.acknowledged()) continue;
    // A learner that has not reached the clock yet is waited for too.
    const bool there = round.pulled.contains(session.account->learner) || session.account->mailbox[round.fragment];
    if (!there && session.pace.steps() > 0 && session.has(round.fragment)) ++view.waited_for;
  }
  return view;
}

JobId RoundTable::start_job(JobInfo info) {
  jobs_[next_job_] = std::move(info);
  return next_job_++;
}

// Returns nothing if the job belongs to a run that the syncer has forgotten.
std::optional<JobInfo> RoundTable::end_job(JobId job) {
  auto found = jobs_.extract(job);
  return found ? std::optional(std::move(found.mapped())) : std::nullopt;
}

// Returns the incarnations that have a session or a held contribution.
std::set<Incarnation> RoundTable::incarnations_in_use() const {
  std::set<Incarnation> used;
  for (const auto& [id, session] : sessions_.all()) used.insert(session.account->incarnation);
  for_each_held([&](const Contribution& held) { used.insert(held.incarnation); });
  return used;
}

}  // namespace diloco::syncer_core
