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
  void begin_event() { pacing_now_.reset(); }
  Seconds step_s() { return pacing().step_s(); }
  Traffic traffic_per_sync() const;  // of the fragments of this shard

  // Rounds wait for a learner that sets the pace. One that lags has a link that is too slow for that.
  bool sets_pace(const Session& session);
  bool lags(const Session& session);
  void note_who_keeps_up();  // at the end of a round

  void look_again();                            // before rounds are opened
  bool links_delay(FragmentId p);               // whether its round must wait for the links, or for earlier merges
  bool has_delayed(TimePoint due_since) const;  // whether a round that has been due since then had to
  std::optional<TimePoint> busy_until() const { return links_busy_until_; }
  // The fragments whose rounds will probably open within one step of this learner, while rounds are overdue.
  std::vector<FragmentId> next_in_backlog(const Session& session, Seconds step) const;
  // Keeps the round open as long as a learner that sets the pace is uploading, and at least for the adaptive window.
  void follow_uploads(Round& round);
  double discount_of(const Contribution& member);  // the factor on its weight, which is below 1 if it lags
  // The members' part of the weight that a complete round would have had.
  double share_of(const Round& round, double members_weight);

  bool downlink_is_full(const Session& session);         // whether more bytes would only queue in the network
  void expect_adoption(Session& session, FragmentId p);  // after a version has begun to go out; the next round waits for it
  // A learner that has missed a change gets whole fragments one at a time, and on a slow link as half versions.
  bool catches_up_in_turns(const Session& session);
  bool catches_up_by_halves(const Session& session);
  bool wants_half(FragmentId p);                      // whether somebody waits for a half version of it
  bool has_room_for_whole(const Session& session);    // whether its next turn has come
  void expect_whole(Session& session, FragmentId p);  // takes that turn

 private:
  Traffic traffic_of(FragmentId p) const;
  bool trains(const Session& session) const;
  const Pacing& pacing();
  Pacing pacing_with(const Session* joiner) const;
  LinkCost cost_of_catching_up(const Session& session);
  bool keeps_up(const Session& session);
  bool missed_change(Version held, FragmentId p) const;
  Seconds step_of(const Session& session);
  Seconds further_steps(const Session& session, TimePoint since, double steps);
  TimePoint merger_ready_at(FragmentId p);
  TimePoint links_ready_at(FragmentId p);

  const SyncRate& rate_;
  std::optional<Pacing> pacing_now_;           // in this event
  std::optional<TimePoint> links_busy_until_;  // a due round waits for the links, or for earlier merges
  TimePoint links_busy_at_ = 0.0;              // when one last did
};

}  // namespace diloco::syncer_core
