#include "diloco/watch/limit.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <optional>

namespace diloco::watch {
namespace {

constexpr double kStretched = 1.25;       // times sync_every
constexpr Seconds kRecentlyGone = 600.0;  // after this long, the remaining learners are the run

std::string duration_text(Seconds seconds) {
  if (seconds < 0.9995) return fmt::format("{:.3g} ms", 1000.0 * seconds);
  return seconds < 120.0 ? fmt::format("{:.3g} s", seconds) : fmt::format("{:.0f} min", seconds / 60.0);
}

// Of the learners that `wanted` accepts, the one with the largest `key`, or null.
const LearnerRow* largest(const RunState& run, const auto& wanted, const auto& key) {
  const LearnerRow* found = nullptr;
  for (const auto& [id, row] : run.learners) {
    if (wanted(row) && (found == nullptr || key(row) > key(*found))) found = &row;
  }
  return found;
}

auto in_state(LearnerState state) {
  return [state](const LearnerRow& row) { return row.state == state; };
}

std::optional<Limit> missing_shards(const RunState& run) {
  if (run.errors.empty() && run.shards.size() == run.shard_count) return std::nullopt;
  const std::string why =
      run.errors.empty() ? "give this syncer the --http addresses of the others with --http-shards" : run.errors.front();
  if (run.shards.empty()) return Limit{"shards", fmt::format("The syncer does not answer: {}.", why)};
  return Limit{"shards", fmt::format("This view has {} of {} syncer shards: {}.", run.shards.size(), run.shard_count, why)};
}

std::optional<Limit> no_rounds(const RunState& run) {
  if (run.ended) return Limit{"ended", "The run has spent its token budget."};
  const WaitingRound& round = run.oldest_round;
  if (round.age_s > std::max(2.0, 3.0 * run.round_s)) {
    const std::string others = round.learners.size() > 1 ? fmt::format(" and {} more", round.learners.size() - 1) : "";
    return Limit{"round", fmt::format("An open round limits the run: it has waited {} for learner '{}'{}.", duration_text(round.age_s),
                                      round.learners.front(), others)};
  }
  if (run.waiting.empty()) return std::nullopt;
  return Limit{"waiting", fmt::format("The syncer is waiting: {}.", run.waiting)};
}

std::optional<Limit> rare_syncs(const RunState& run) {
  const auto asked = static_cast<double>(run.sync_every);
  if (run.effective_sync_every <= kStretched * asked) return std::nullopt;
  const std::string effect = fmt::format("so fragments sync every {:.0f} steps instead of {}", run.effective_sync_every, run.sync_every);
  const LearnerRow* slowest = largest(run, in_state(LearnerState::kTraining), [](const LearnerRow& row) { return row.link_s(); });
  const Seconds link_s = slowest != nullptr ? slowest->link_s() : 0.0;
  if (run.merge_s_per_sync > std::max(link_s, asked * run.step_s)) {
    return Limit{"merge", fmt::format("The merge limits the run: the syncer needs {} for one sync of the model, {}.",
                                      duration_text(run.merge_s_per_sync), effect)};
  }
  if (slowest != nullptr && link_s > asked * run.step_s) {
    return Limit{"link", fmt::format("The network limits the run: learner '{}' needs {} to {} the model, {}.", slowest->id,
                                     duration_text(link_s), slowest->upload_s >= slowest->download_s ? "upload" : "download", effect)};
  }
  return Limit{"latency", fmt::format("The duration of rounds limits the run: a round takes {} and a step {}, {}.",
                                      duration_text(run.round_s), duration_text(run.step_s), effect)};
}

std::optional<Limit> absent_learner(const RunState& run, std::ptrdiff_t training) {
  const auto most_recent = [](const LearnerRow& row) { return -row.last_contact_s; };
  if (const LearnerRow* row = largest(run, in_state(LearnerState::kStalled), most_recent)) {
    return Limit{"learner", fmt::format("A stalled learner limits the run: '{}' is connected and makes no steps, which leaves {} training.",
                                        row->id, training)};
  }
  if (const LearnerRow* row = largest(run, in_state(LearnerState::kGone), most_recent); row && row->last_contact_s < kRecentlyGone) {
    return Limit{"learner", fmt::format("A lost learner limits the run: '{}' was last seen {} ago, which leaves {} training.", row->id,
                                        duration_text(row->last_contact_s), training)};
  }
  if (const LearnerRow* row = largest(run, in_state(LearnerState::kLate), [](const LearnerRow& late) { return -*late.in_rounds; })) {
    return Limit{"learner", fmt::format("A straggler limits the run: '{}' is in {:.0f}% of the rounds, with {} for a step and {} to "
                                        "transfer the model.",
                                        row->id, 100.0 * *row->in_rounds, duration_text(row->step_s), duration_text(row->link_s()))};
  }
  return std::nullopt;
}

}  // namespace

Limit what_limits(const RunState& run) {
  if (const auto limit = missing_shards(run)) return *limit;
  if (const auto limit = no_rounds(run)) return *limit;
  if (const LearnerRow* row = largest(run, in_state(LearnerState::kOutlier), [](const LearnerRow& one) { return one.tokens_per_s; })) {
    return {"learner", fmt::format("An outlier limits the run: '{}' has sent much larger updates than the others. The syncer's log has "
                                   "the details.",
                                   row->id)};
  }
  if (run.lockstep) {
    return {"lockstep", fmt::format("Lockstep limits the run: all learners wait for the slowest one in every round, which takes {}.",
                                    duration_text(run.round_s))};
  }
  if (const auto limit = rare_syncs(run)) return *limit;
  const auto training = std::ranges::count_if(run.learners, [](const auto& entry) { return entry.second.trains(); });
  if (const auto limit = absent_learner(run, training)) return *limit;
  return {"compute", fmt::format("Only the learners' compute limits the run: a step takes {}, and syncs keep up with sync_every = {}.",
                                 duration_text(run.step_s), run.sync_every)};
}

}  // namespace diloco::watch
