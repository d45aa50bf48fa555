// grace = auto: rounds open when the learners' links have room, and wait for the uploads that make progress. The rules are in
// quorum/pacing.h; this class applies them to the sessions. It owns the PacerNotes and the time until which a due round waits, and reads
// the SyncRate.
#pragma once

#include <optional>
#include <vector>

#include "diloco/core/syncer/sync_rate.h"
#include "diloco/quorum/pacing.h"

namespace diloco::syncer_core {

class Pacer : Component {
 public:
  Pacer(const Component& base, const SyncRate& rate) : Component(base), rate_(rate) {}

  bool active() const;
  void look_again();
  bool links_delay(FragmentId p);
  bool has_delayed(TimePoint due_since) const;
  bool lags(const Session& session);
  void note_who_keeps_up();
  bool catches_up_in_turns(const Session& session);
  bool catches_up_by_halves(const Session& session);
  bool wants_half(FragmentId p);
  bool has_room_for_whole(const Session& session);
  void expect_whole(Session& session, FragmentId p);
  double discount_of(const Contribution& member);
  bool downlink_is_full(const Session& session);
  void expect_adoption(Session& session, FragmentId p);
  void follow_uploads(Round& round);
  std::vector<FragmentId> next_in_backlog(const Session& session, Seconds step) const;
  double share_of(const Round& round, double members_weight);
  Traffic traffic_per_sync() const;  // of the fragments of this shard
  void begin_event() { pacing_now_.reset(); }
  std::optional<TimePoint> busy_until() const { return links_busy_until_; }

 private:
  Traffic traffic_of(FragmentId p) const;
  bool trains(const Session& session) const;
  const Pacing& pacing();
  LinkCost cost_of_catching_up(const Session& session);
  bool keeps_up(const Session& session);
  bool missed_change(Version held, FragmentId p) const;
  Seconds step_of(const Session& session);
  bool sets_pace(const Session& session);
  TimePoint merger_ready_at();
  TimePoint links_ready_at(FragmentId p);

  const SyncRate& rate_;
  std::optional<Pacing> pacing_now_;           // in this event
  std::optional<TimePoint> links_busy_until_;  // a due round waits for the links, or for earlier merges
  TimePoint links_busy_at_ = 0.0;              // when one last did
};

}  // namespace diloco::syncer_core
