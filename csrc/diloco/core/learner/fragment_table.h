// The fragments of the plan, each with its token ledger. It extends the ModelPlan, and tells the syncer through the LinkTable when work
// that it was asked for has been given up.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "diloco/core/learner/link_table.h"
#include "diloco/core/learner/token_ledger.h"

namespace diloco::learner_core {

// How a version will be adopted.
struct AdoptPlan {
  AdoptFormula formula = AdoptFormula::kRebase;
  std::optional<SentImage> merged;    // the copy whose work it contains
  std::optional<DiscardReason> drop;  // the local work is given up
  bool reset = false;                 // with the inner optimizer's state
  bool back = false;                  // to the anchor; no version
};

// One fragment as this learner sees it.
struct LearnerFragment : HeldVersions {
  explicit LearnerFragment(FragmentId p) : ledger(p) {}
  // Of the weights that it will hold until it is sent others. It is 0 while others are still waiting to be adopted.
  Digest lasting_digest() const { return (ready && ready->digest != digest) || (pending && pending->digest != digest) ? 0 : digest; }
  bool is_poisoned() const { return readopt && readopt != DiscardReason::kCarryLimit; }

  TokenLedger ledger;
  Digest digest = 0;         // of the adopted version, as the syncer said
  MergedTable merged_table;  // contained in the adopted version
  std::optional<Staged> staged, staging;
  std::optional<Pull> pull;  // waiting for a staged copy
  // Island: how `pending` will be adopted once all ranks have it. It does not change between orders() and the plan that contains it.
  std::optional<AdoptPlan> ordered;
  std::uint64_t staged_step = 0;               // step at which staging was last ordered
  std::optional<std::uint64_t> prepared_step;  // at which its next adoption was announced
  bool armed = false;
  bool narrow = false;             // as the last pull asked
  std::uint64_t idle_at = 0;       // lockstep: step after which it last answered that its window had no tokens
  std::optional<Clock> expecting;  // lockstep: clock of the round whose weights it will wait for, tau steps later
  std::optional<DiscardReason> readopt;
};

class FragmentTable : InContext {
 public:
  FragmentTable(Context& context, ModelPlan& model, LinkTable& links) : InContext(context), model_(model), links_(links) {}

  LearnerFragment& operator[](FragmentId p) { return fragments_[p]; }
  std::size_t size() const { return fragments_.size(); }
  auto begin() { return fragments_.begin(); }
  auto end() { return fragments_.end(); }
  // Returns the token up to which all fragments of that shard have come back merged, or were delivered at the end.
  std::uint64_t merged_to(const ShardLink& link) const;
  void take_plan(const Welcome& welcome);
  void discard(const TokenLedger::Discards& discards);
  void drop_local_work(FragmentId p, DiscardReason reason);
  void miss(FragmentId p, std::uint8_t flags = 0);
  void miss_if_in_limbo(FragmentId p);

 private:
  ModelPlan& model_;
  LinkTable& links_;
  std::vector<LearnerFragment> fragments_;
};

}  // namespace diloco::learner_core
