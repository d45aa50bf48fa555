// Applies new global weights to the learner. It decides when a version is adopted and by which formula, and records in the token ledger
// what the version has merged and what is discarded. The shell changes the parameters on an AdoptFragment action. This class owns the count
// of adoptions, and calls Staging and LearnerUploads.
#pragma once

#include <cstdint>

#include "diloco/core/learner/staging.h"

namespace diloco::learner_core {

class Adoptions : LearnerComponent {
 public:
  Adoptions(const LearnerComponent& base, Staging& staging, LearnerUploads& uploads)
      : LearnerComponent(base), staging_(staging), uploads_(uploads) {}

  // Records this learner's part of snapshot number `wanted`, unless it has done so already.
  void record_snapshot(std::uint32_t wanted);
  // Whether the lockstep schedule adopts this fragment at the present clock or earlier.
  bool adopts_on_schedule(const LearnerFragment& fragment) const;
  // Whether a version of the fragment has arrived and may be adopted now.
  bool wants_adoption(FragmentId p) const;
  // Chooses the formula for this version, and whether the local work is kept. It changes nothing.
  AdoptPlan adoption_of(FragmentId p, const ReadyImage& image) const;
  // Marks all fragments to drop their unmerged work, if one of them would at its next adoption.
  void check_carry();
  // Adopts the version that has arrived. adopt_as() takes a plan that an island's ranks have agreed on.
  void adopt(FragmentId p);
  void adopt_as(FragmentId p, const ReadyImage& image, const AdoptPlan& how);
  // Whether the adoption is announced one boundary ahead with prepare(), so that a device can load the version in the meantime.
  bool announces(FragmentId p) const;
  void prepare(FragmentId p, const ReadyImage& image, const AdoptPlan& how);
  // Returns the fragment to its anchor, and drops its local work. `reset` also clears its inner optimizer state.
  void readopt(FragmentId p, bool reset);
  // Calls readopt() for each fragment that is marked for it and is not busy.
  void readopt_due();
  // Adopts or announces every version that may be adopted now. With `at_once`, nothing is announced first.
  void adopt_ready(bool at_once);
  // The shell has finished all AdoptFragment actions. Reports the adoptions to the syncer.
  void on_adopts_done();
  std::uint64_t count() const { return count_; }

 private:
  struct Steps {
    std::uint64_t from = 0, to = 0;
  };

  void give_up_work();
  bool is_too_old(std::uint64_t from_steps, std::uint64_t back_at_step) const;
  void drop(FragmentId p, DiscardReason reason, bool reset);
  AdoptFragment action_of(FragmentId p, const ReadyImage& image, const AdoptPlan& how) const;

  Staging& staging_;
  LearnerUploads& uploads_;
  std::uint64_t count_ = 0;
  std::optional<Steps> given_up_;  // the last steps that were dropped for their age
  bool said_carry_limit_ = false;
};

}  // namespace diloco::learner_core
