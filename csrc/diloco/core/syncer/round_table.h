// The open rounds, and the jobs that the shell is running for them. It reads all other tables, and marks in a fragment's slot which
// round is open.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <ranges>
#include <set>
#include <string>
#include <unordered_map>
#include <vector>

#include "diloco/core/syncer/budget.h"

namespace diloco::syncer_core {

enum class RoundPhase { kCollecting, kMerging, kPersisting };

struct Round {
  std::uint64_t id = 0;
  FragmentId fragment = 0;
  Clock clock = 0;
  TimePoint opened = 0.0;
  std::uint32_t quorum = 1;
  RoundPhase phase = RoundPhase::kCollecting;
  std::optional<TimePoint> quorum_at, deadline;
  TimePoint window_end = 0.0;  // the end of the grace window; grace = auto may move the deadline beyond it
  bool capped = false;
  Incarnation only = 0;            // with trigger = arrival, its only member, which alone is sent the result
  std::set<SessionId> waiting;     // the sessions that were asked and have not answered
  std::set<std::string> pulled;    // learner ids, for reports
  std::set<std::string> idle;      // in lockstep, those of them whose steps had no tokens
  std::set<Incarnation> left_out;  // as outliers
  TimePoint closed_at = 0.0;
  std::string reason;
  std::vector<Contribution> members;  // while merging
  std::vector<double> weights;
  double share = 1.0;    // MergeJob::share
  bool as_sent = false;  // MergeJob::as_sent
  // The parameters of its merge. They are copied, because a control command or the Fitter may change the settings meanwhile.
  OuterOptions outer;
  IsoPlan iso;
  float retraction = 0.0F;
  std::optional<double> extrapolation, agreement;  // as in rule/rule.h
  kernels::Coarseness coarseness = 0;              // of its delta
  MergeResult result;

  std::uint64_t longest_steps() const {
    std::uint64_t steps = 0;
    for (const Contribution& member : members) steps = std::max<std::uint64_t>(steps, member.begin.c_steps);
    return steps;
  }
};

struct JobInfo {
  FragmentId fragment = 0;
  std::uint64_t round = 0;
  Contribution contribution;  // the contribution that the job validates, if it is no merge
};

class RoundTable : InContext {
 public:
  RoundTable(Context& context, FragmentTable& fragments, Ledger& ledger, SessionTable& sessions, const Budget& budget)
      : InContext(context), fragments_(fragments), ledger_(ledger), sessions_(sessions), budget_(budget) {}

  auto all() { return std::ranges::subrange(rounds_.begin(), rounds_.end()); }  // oldest first
  Round& at(std::uint64_t id) { return rounds_.at(id); }
  std::size_t size() const { return rounds_.size(); }
  const std::unordered_map<JobId, JobInfo>& jobs() const { return jobs_; }
  void number_after(std::uint64_t id) { next_round_ = std::max(next_round_, id + 1); }
  Round* find(std::uint64_t id);
  Round& add(FragmentId p, Clock clock, TimePoint opened);
  void record_opening(const Round& round, const std::set<std::string>& pulled);
  void lower_quorum(Round& round, std::size_t quorum);
  void erase(const Round& round);
  void clear();
  std::size_t under_way() const;
  bool all_are_collecting() const;
  bool is_screening(const Account& account, FragmentId p) const;
  RoundView view_of(const Round& round) const;
  JobId start_job(JobInfo info);
  std::optional<JobInfo> end_job(JobId job);
  std::set<Incarnation> incarnations_in_use() const;

  // Visits every contribution that the syncer holds, whether it is being validated, in a mailbox, or being merged.
  template <class F>
  void for_each_held(const F& visit) const {
    for (const auto& [incarnation, account] : ledger_.accounts()) {
      for (const auto& held : account.mailbox) {
        if (held) visit(*held);
      }
    }
    for (const auto& [job, info] : jobs_) {
      if (info.contribution.payload) visit(info.contribution);
    }
    for (const auto& [number, round] : rounds_) {
      for (const auto& member : round.members) visit(member);
    }
  }

 private:
  FragmentTable& fragments_;
  Ledger& ledger_;
  SessionTable& sessions_;
  const Budget& budget_;
  std::map<std::uint64_t, Round> rounds_;
  std::unordered_map<JobId, JobInfo> jobs_;
  std::uint64_t next_round_ = 1;
  JobId next_job_ = 1;
};

}  // namespace diloco::syncer_core
