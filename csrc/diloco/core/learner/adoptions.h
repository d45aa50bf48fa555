// Decides when a version is adopted and by which formula, and settles the token ledger with it. It owns the count of adoptions, and calls
// Staging and Uploads.
#pragma once

#include <cstdint>

#include "diloco/core/learner/staging.h"

namespace diloco::learner_core {

class Adoptions : Component {
 public:
  Adoptions(const Component& base, Staging& staging, Uploads& uploads) : Component(base), staging_(staging), uploads_(uploads) {}

  void cut_at(std::uint32_t wanted);
  bool adopts_on_schedule(const LearnerFragment& fragment) const;
  bool wants_adoption(FragmentId p) const;
  AdoptPlan adoption_of(FragmentId p, const ReadyImage& image) const;
  // Marks all fragments to drop their unmerged work, if one of them would at its next adoption.
  void check_carry();
  void adopt(FragmentId p);
  void adopt_as(FragmentId p, const ReadyImage& image, const AdoptPlan& how);
  bool announces(FragmentId p) const;  // its adoption is announced one boundary ahead
  void prepare(FragmentId p, const ReadyImage& image, const AdoptPlan& how);
  void readopt(FragmentId p, bool reset);
  void readopt_due();
  void adopt_ready(bool at_once);
  void on_adopts_done();
  std::uint64_t count() const { return count_; }

 private:
  struct Steps {
    std::uint64_t from = 0, to = 0;
  };

  void give_up_work();
  bool exceeds_carry(std::uint64_t from_steps, std::uint64_t back_at_step) const;
  void drop(FragmentId p, DiscardReason reason, bool reset);
  AdoptFragment action_of(FragmentId p, const ReadyImage& image, const AdoptPlan& how) const;

  Staging& staging_;
  Uploads& uploads_;
  std::uint64_t count_ = 0;
  std::optional<Steps> given_up_;  // the last work that was too old
  bool said_carry_limit_ = false;
};

}  // namespace diloco::learner_core
