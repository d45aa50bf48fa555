// Keeps out a learner whose trained weights would be lost if it joined, because the weights here do not descend from them. The learner
// keeps them and tries again. It owns the list of those learners, and calls no component.
//
// Two runs give their versions the same numbers. But every version names the incarnations whose work it contains, also on disk, and
// weights without a common contributor have no outer step in common.
#pragma once

#include <map>
#include <set>
#include <span>
#include <string>

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class Lineage : Component {
 public:
  explicit Lineage(const Component& base) : Component(base) {}

  // It turns the learner away if it returns true. The learner reports on the first `fragments` of the plan.
  bool fenced_by(PeerId peer, Incarnation incarnation, const Hello& hello, std::uint32_t fragments);
  // A fragment has got first weights with this table.
  void descends_from(const MergedTable& merged);
  std::string why_stale() const { return fenced_.empty() ? "" : fenced_.begin()->second.finding; }

 private:
  struct Fence {
    std::string finding;
    bool further = false;  // What is merged here later changes nothing about that.
  };

  std::optional<Fence> fence_for(Incarnation incarnation, const Hello& hello, std::span<const Version> held) const;
  bool is_further(const FragmentSlot& slot, const Version& held) const;
  bool is_unrelated(const Hello& hello) const;
  bool has_rival(FragmentId p, const Version& held) const;

  std::set<Incarnation> ancestors_;  // Their work is in the first weights of this incarnation.
  std::map<Incarnation, Fence> fenced_;
  TimePoint say_fenced_at_ = 0.0;
};

}  // namespace diloco::syncer_core
