// Where the first weights come from. A fresh run takes them from its first learner. After a restart each fragment is taken from whoever has
// the newest intact version of it, learner or store, and a learner that is further shows that this syncer is stale. It owns each fragment's
// FirstWeights, the BootstrapNotes and the list of learners that found it stale, and calls the Publisher and Verdicts.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/core/syncer/publisher.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Bootstrap : Component {
 public:
  Bootstrap(const Component& base, Publisher& publisher, Verdicts& verdicts)
      : Component(base), publisher_(publisher), verdicts_(verdicts) {}

  void take_up(const SavedRun& run);
  bool fenced_by(PeerId peer, Incarnation incarnation, const Hello& hello, std::uint32_t fragments);
  void maybe_recover(Session& session);
  bool never_began() const;
  void elect_anchors();
  void give_up_anchors(SessionId id);
  void on_anchor(Session& session, const Begin& begin, BufferPtr bytes);
  void on_init_done(const InitDone& done);
  bool on_persisted(FragmentId p);
  TimePoint elects_at() const { return elect_at_.value_or(kNever); }
  void forget_election() { elect_at_.reset(); }
  const std::string& from_snapshot() const { return from_snapshot_; }  // id of the one that the weights come from
  std::string why_stale() const { return fenced_.empty() ? "" : fenced_.begin()->second; }

 private:
  void decode_first(const Begin& begin, std::string learner, BufferPtr bytes);
  void begin_with(FragmentId p, const InitResult& first);
  Version before_this_life(FragmentId p, Version held) const;
  Version held_by(const Session& session, FragmentId p) const;
  Session* best_holder(FragmentId p);
  Session* next_of_equals(Session& best);
  bool set_aside_if_damaged(FragmentId p, const Image& image);

  Publisher& publisher_;
  Verdicts& verdicts_;
  std::optional<TimePoint> elect_at_;  // more holders are waited for until then
  std::string from_snapshot_ = options().from_snapshot;
  std::map<Incarnation, std::string> fenced_;  // turned away, since this syncer is stale to them, and how that showed
  TimePoint say_fenced_at_ = 0.0;
  SessionId first_giver_ = 0;  // whose weights a new run begins with
};

}  // namespace diloco::syncer_core
