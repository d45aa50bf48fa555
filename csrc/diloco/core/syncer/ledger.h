// The token ledger: for every incarnation of every learner, how many tokens it has trained on and how far they are merged.
//
// A learner that is killed and started again is a new incarnation. The earlier one may still come back, if it was only frozen, and is
// then treated as if it had never been away. Every version names the incarnations in it, so when they have become many, those that
// have been gone for longest are retired: their tokens still count, and they may not come back.
//
// It reads the FragmentTable, and keeps the run's count of tokens in the Context.
#pragma once

#include <cstdint>
#include <map>
#include <ranges>
#include <set>
#include <vector>

#include "diloco/core/syncer/fragment_table.h"
#include "diloco/core/syncer/retired_incarnations.h"

namespace diloco::syncer_core {

class Ledger : InContext {
 public:
  Ledger(Context& context, const FragmentTable& fragments) : InContext(context), fragments_(fragments) {}

  // Of each learner's newest incarnation, and of earlier ones while something of theirs is held.
  auto accounts() { return std::ranges::subrange(accounts_.begin(), accounts_.end()); }
  Account& account(Incarnation incarnation) { return accounts_.at(incarnation); }
  const std::map<Incarnation, LedgerEntry>& past() const { return past_; }
  const RetiredIncarnations& retired() const { return retired_; }
  bool is_superseded(Incarnation incarnation) const { return superseded_.contains(incarnation); }
  bool has_superseded() const { return !superseded_.empty(); }
  bool has_room_for(Incarnation incarnation) const {
    return accounts_.contains(incarnation) || settled_.contains(incarnation) || incarnations() < kMaxIncarnations;
  }
  const LedgerEntry* entry_of(Incarnation incarnation) const;
  bool knows_other_than(const std::string& learner) const;  // An incarnation without a name counts as another learner's.
  Account& account_for(Incarnation incarnation, const Hello& hello);
  void count_tokens(LedgerEntry& entry, std::uint64_t tokens);
  void settle(Incarnation incarnation, FragmentId p, std::uint64_t to, bool may_be_retired = false);
  void settle(FragmentId p, const MergedTable& table);
  void settle_superseded(const std::set<Incarnation>& used);
  bool retiring_is_due() const;
  void retire_oldest(const std::set<Incarnation>& used);
  void take_up(const std::vector<const TrainedTable*>& stored);
  TrainedTable trained() const;
  std::uint64_t counted_tokens(Incarnation incarnation) const;
  std::uint64_t merged_to(Incarnation incarnation, FragmentId p) const;
  MergedTable merged_table(FragmentId p) const;
  std::size_t incarnations() const;
  std::size_t incarnations_with(const MergedTable& table) const;
  bool make_room(const std::set<Incarnation>& used);
  void fit_to_plan();
  void clear();

 private:
  std::uint64_t stored_tokens(Incarnation incarnation) const;
  std::set<Incarnation> remembered() const;
  std::string learner_of(Incarnation incarnation) const;
  void retire(Incarnation incarnation);
  void fit(Account& account, Clock clock) const;

  const FragmentTable& fragments_;
  std::map<Incarnation, Account> accounts_;
  std::set<Incarnation> superseded_;  // accounts of incarnations with a successor, until nothing of theirs is held
  // Of all other incarnations: per fragment, merged_to. Their number grows with every kill, so a row is small.
  std::map<Incarnation, std::vector<std::uint64_t>> settled_;
  std::map<Incarnation, LedgerEntry> past_;  // of those of them that said HELLO here; a merged table names the others
  TrainedTable stored_;                      // as the state directory had it; the run has counted these tokens
  RetiredIncarnations retired_;
  std::uint64_t retired_in_weights_ = 0;  // the most tokens that a table which was taken over had in its kRetiredRow
  TimePoint retire_at_ = 0.0;
};

}  // namespace diloco::syncer_core
