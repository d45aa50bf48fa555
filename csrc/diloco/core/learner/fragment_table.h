// The learner's state for each fragment, including its token ledger. It extends the ModelPlan when the model grows, and tells the syncer
// through the LinkTable when a request cannot be answered.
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
  std::optional<SentImage> merged;    // the sent copy that the version contains, if any
  std::optional<DiscardReason> drop;  // why the local work is dropped, if it is
  bool reset = false;                 // The inner optimizer state is cleared too.
  bool back = false;                  // The fragment returns to its anchor, and adopts no new version.
};

// One fragment as this learner sees it.
struct LearnerFragment : HeldVersions {
  explicit LearnerFragment(FragmentId p) : ledger(p) {}
  // The checksum of the adopted version, or 0 if a version with other weights is waiting to be adopted.
  Digest lasting_digest() const { return (ready && ready->digest != digest) || (pending && pending->digest != digest) ? 0 : digest; }
  bool is_poisoned() const { return readopt && readopt != DiscardReason::kCarryLimit; }

  TokenLedger ledger;
  Digest digest = 0;         // of the adopted version, as the syncer said
  MergedTable merged_table;  // contained in the adopted version
  Version work_began_at;     // the version that it held when its unmerged work began, or the first one after that
  // the copy that is ready to be sent, and the one that the shell is making
  std::optional<Staged> staged, staging;
  std::optional<Pull> pull;  // the syncer's request, until a staged copy answers it
  // Island: how `pending` will be adopted once all ranks have it. It does not change between orders() and the plan that contains it.
  std::optional<AdoptPlan> ordered;
  std::uint64_t staged_step = 0;               // step at which staging was last ordered
  std::optional<std::uint64_t> prepared_step;  // at which its next adoption was announced
  bool armed = false;
  kernels::Coarseness coarseness = 0;  // as the last request has asked
  std::uint64_t idle_at = 0;           // in lockstep, the step at which it last answered that it had no tokens
  std::optional<Clock> expecting;      // in lockstep, the clock of the round whose version is due overlap_steps later
  // If it is set, the fragment must return to its anchor for this reason.
  std::optional<DiscardReason> readopt;
};

class LearnerFragmentTable : InLearnerContext {
 public:
  LearnerFragmentTable(LearnerContext& context, ModelPlan& model, LinkTable& links)
      : InLearnerContext(context), model_(model), links_(links) {}

  LearnerFragment& operator[](FragmentId p) { return fragments_[p]; }
  std::size_t size() const { return fragments_.size(); }
  auto begin() { return fragments_.begin(); }
  auto end() { return fragments_.end(); }
  // Returns the token up to which all fragments of that shard have come back merged, or were delivered at the end.
  std::uint64_t merged_to(const ShardLink& link) const;
  void take_plan(const Welcome& welcome);
  // Counts discarded tokens for the heartbeats, and writes them to the ledger file.
  void discard(const TokenLedger::Discards& discards);
  void drop_local_work(FragmentId p, DiscardReason reason);
  // Answers the open request with MISS, which says that no contribution will come.
  void miss(FragmentId p, std::uint8_t flags = 0);
  void miss_if_in_limbo(FragmentId p);

 private:
  ModelPlan& model_;
  LinkTable& links_;
  std::vector<LearnerFragment> fragments_;
};

}  // namespace diloco::learner_core
