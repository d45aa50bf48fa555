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
  TimePoint window_end = 0.0;  // of the window that was set at the quorum; grace = auto moves the deadline beyond it
  bool capped = false;
  Incarnation only = 0;            // trigger = arrival: whose contribution made it, who is answered
  std::set<SessionId> waiting;     // pulled and not delivered
  std::set<std::string> pulled;    // learner ids, for reports
  std::set<std::string> idle;      // lockstep: of them, those whose window had no tokens
  std::set<Incarnation> left_out;  // as outliers
  TimePoint closed_at = 0.0;
  std::string reason;
  std::vector<Contribution> members;  // while merging
  std::vector<double> weights;
  double share = 1.0;    // MergeJob::share
  bool as_sent = false;  // MergeJob::as_sent
  // What it is merged with. An order or the Fitter may change these meanwhile.
  OuterOptions outer;
  IsoPlan iso;
  float retraction = 0.0F;
  std::optional<double> extrapolation, agreement;  // as in rule/rule.h
  bool narrow = false;                             // its change
  MergeResult result;
};

struct JobInfo {
  FragmentId fragment = 0;
  std::uint64_t round = 0;
  Contribution contribution;  // screen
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

  // Every contribution held here: in mailboxes, being screened, being merged.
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
