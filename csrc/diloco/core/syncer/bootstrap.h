// Where the first weights come from. A fresh run takes them from the first learner of the best Source that comes before anybody trains.
// After a restart each fragment is taken from whoever has the newest intact version of it, learner or store. It owns each fragment's
// FirstWeights and the BootstrapNotes, and calls Lineage, the Publisher and Verdicts.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "diloco/core/syncer/lineage.h"
#include "diloco/core/syncer/publisher.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Bootstrap : Component {
 public:
  Bootstrap(const Component& base, Lineage& lineage, Publisher& publisher, Verdicts& verdicts)
      : Component(base), lineage_(lineage), publisher_(publisher), verdicts_(verdicts) {}

  void take_up(const SavedRun& run);
  void meet_source(const Hello& hello);  // before its session opens
  void maybe_recover(Session& session);
  bool never_began() const;
  void elect_anchors();
  void watch();
  void give_up_anchors(SessionId id);
  void on_anchor(Session& session, const Begin& begin, BufferPtr bytes);
  void on_init_done(const InitDone& done);
  bool on_persisted(FragmentId p);
  TimePoint elects_at() const { return elect_at_.value_or(kNever); }
  void forget_election();
  const std::string& from_snapshot() const { return from_snapshot_; }  // id of the one that the weights come from
  std::string why_no_source() const;                                   // the end of a sentence, or ""

 private:
  bool is_seeded() const;
  Source least_source() const;
  bool may_give(const Session& session, FragmentId p) const;
  void drop_weights(FragmentId p);
  void say_idle_giver();
  void decode_first(const Begin& begin, std::string learner, BufferPtr bytes);
  void begin_with(FragmentId p, const InitResult& first);
  Version before_restart(FragmentId p, Version held) const;
  Version held_by(const Session& session, FragmentId p) const;
  Session* best_holder(FragmentId p);
  Session* next_of_equals(Session& best);
  bool set_aside_if_damaged(FragmentId p, const Image& image);

  Lineage& lineage_;
  Publisher& publisher_;
  Verdicts& verdicts_;
  std::optional<TimePoint> elect_at_;  // more holders are waited for until then
  std::string from_snapshot_ = options().from_snapshot;
  bool resumed_ = false;                // weights were stored, or a learner has come with trained ones
  Source best_source_ = Source::kBare;  // of those that came before anybody trained
  std::uint64_t outranked_epoch_ = 0;   // untrained versions up to this one have given way to a better source
  bool lacks_source_ = false;           // the last election has found nobody for some fragment
  std::optional<std::pair<Incarnation, std::vector<Digest>>> bare_giver_;  // and its own weights, until the run is under way
  SessionId first_giver_ = 0;                                              // whose weights a new run begins with
  TimePoint giver_heard_at_ = 0.0;                                         // when its last fragment arrived
  bool giver_is_slow_ = false;
};

}  // namespace diloco::syncer_core
