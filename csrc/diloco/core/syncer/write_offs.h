// Finds the tokens that learners have trained on and that will not reach the weights, and takes them out of the run's count
// (docs/reference/faults.md). It reads the other tables, and keeps its sum in the Context. It also knows the unit of that count.
#pragma once

#include <cstdint>
#include <map>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "diloco/core/syncer/round_table.h"
#include "diloco/core/syncer/token_fates.h"

namespace diloco::syncer_core {

class WriteOffs : InContext {
 public:
  WriteOffs(Context& context, const FragmentTable& fragments, Ledger& ledger, SessionTable& sessions, const RoundTable& rounds)
      : InContext(context), fragments_(fragments), ledger_(ledger), sessions_(sessions), rounds_(rounds) {}

  void on_joined(const Account& account);
  void on_left(const Account& account);
  // The learner says how many of its last tokens some other shard lacks.
  void on_other_shards(const Account& account, std::uint64_t lacking);
  // Call it before the account's merged_to moves. A learner drops work that has stayed unmerged beyond max_carry_steps, which leaves a gap
  // before its next contribution. Returns the steps of such a gap before this one, or 0.
  std::uint64_t on_merged(const Account& account, const Begin& begin);
  void on_refused(const Account& account, std::uint64_t from, std::uint64_t to);
  // The learner has finished, and nothing of it is held here. No later contribution would show what it has dropped.
  void on_settled(const Account& account);
  // Brings the run's count up to date, and returns whether any fate may have changed.
  bool review();
  // Keeps only the sums of the incarnations that the Ledger has forgotten.
  void retire();
  void clear();

  const TokenFates& fates_of(Incarnation incarnation) const;
  // Whether nothing more of it will be merged, unless it returns.
  bool is_over(Incarnation incarnation) const;
  // The tokens that a connected incarnation has brought from a long absence. They count once they are merged.
  std::uint64_t overdue_tokens(const Account& account) const;
  // Whether it must take newer weights before it is pulled. Otherwise this fragment would keep the overdue work that the others drop.
  bool must_adopt_first(const Session& session, FragmentId p) const;

  struct Totals {
    std::uint64_t trained = 0, counted = 0, merged = 0, counted_steps = 0;  // The first three are tokens.
  };
  std::map<std::string, Totals> totals() const;  // by learner id
  // Returns "samples" or "steps" if the scripts count those as their tokens, and else "tokens". It is "" until one has described itself.
  std::string unit() const;
  // With `is_last`, no more merges follow in this process.
  void store_in(nlohmann::json& record, bool is_last) const;
  void take_up(const nlohmann::json& record);

 private:
  struct Row {
    std::string learner;
    double steps_per_token = 0.0;
    TokenFates fates;
    std::optional<std::uint64_t> overdue_from;
    std::vector<Version> missed;         // by fragment, the version that it found when it came back with overdue work
    std::uint64_t tokens = 0, lost = 0;  // as of the last review
    std::uint64_t settled_to = 0;        // The tokens up to this one are merged or dropped.
    // How far the other shards have merged. A report counts from the next merge here, which shows whether they have passed over a gap.
    std::uint64_t elsewhere_to = TokenFates::kAll, reported_elsewhere_to = TokenFates::kAll;
  };
  struct Sums {
    std::uint64_t lost = 0, counted_steps = 0;
  };

  template <class F>
  std::uint64_t reach(const Row& row, const F& end_in_fragment) const;
  bool has_weights() const;
  std::uint64_t steps_beyond_carry(const Account& account, std::uint64_t tokens) const;
  double steps_per_token(Incarnation incarnation, const Row& row) const;
  void drop(const Account& account, std::uint64_t from, std::uint64_t to);
  bool review(Incarnation incarnation, Row& row);
  void publish();

  const FragmentTable& fragments_;
  Ledger& ledger_;
  SessionTable& sessions_;
  const RoundTable& rounds_;
  std::map<Incarnation, Row> rows_;
  std::set<Incarnation> open_;           // These need another review.
  std::map<std::string, Sums> retired_;  // by learner id
  std::string earlier_unit_;             // It holds until a learner's present incarnation has described its script.
  std::uint64_t lost_ = 0;
  std::optional<std::uint64_t> final_;  // what was written off when the budget was spent
  std::uint64_t reviewed_epoch_ = 0;    // in which all rows were compared with the weights
  bool said_limit_ = false;
};

}  // namespace diloco::syncer_core
