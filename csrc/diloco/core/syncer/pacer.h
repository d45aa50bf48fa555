// Fits the rounds to the learners' links under grace = auto. A round opens only when the links have room for it, and stays open while
// uploads make progress. The formulas are in quorum/pacing.h, and this class applies them to the sessions. It owns the PacerNotes and the
// time until which a due round waits, and reads the SyncRate.
#pragma once

#include <algorithm>
#include <optional>
#include <vector>

#include "diloco/core/syncer/sync_rate.h"
#include "diloco/quorum/pacing.h"

namespace diloco::syncer_core {

// Whether a packed chunk is far shorter than any bit rate makes it. Its header must then count, or the link would seem slow.
inline bool is_mostly_zeros(const Header& chunk, std::uint64_t bytes, std::uint64_t chunk_bytes) {
  return chunk.codec == kPackedChunk && 8 * bytes < std::min(chunk_bytes, chunk.total - std::min(chunk.total, chunk.offset));
}

class Pacer : Component {
 public:
  Pacer(const Component& base, const SyncRate& rate) : Component(base), rate_(rate) {}

  // Whether the settings ask for pacing.
  bool active() const;
  // Drops the cached estimate of the links. Call it before each event.
  void begin_event() { pacing_now_.reset(); }
  Seconds step_s() { return pacing().step_s(); }
  Traffic traffic_per_sync(kernels::Coarseness up, kernels::Coarseness down) const;  // of the fragments of this shard
  LinkCost expected_cost(const Session& session) { return pacing().expected(session.link.cost()); }

  // Rounds wait for a learner that sets the pace. One that lags has a link that is too slow for that.
  bool sets_pace(const Session& session);
  bool lags(const Session& session);
  // Whether nothing is known of its link yet, in a run that syncs as often as fast links allow.
  bool awaits_timing(const Session& session) const;
  // Remembers which links are fast enough, so that a borderline one does not change sides in every round. Call it when a round closes.
  void note_who_keeps_up();

  // Forgets the last delay. Call it before rounds are opened.
  void look_again();
  // Whether a round of this fragment must wait for the links, or for earlier merges.
  bool links_delay(FragmentId p);
  // Whether a round that has been due since then has had to wait for either.
  bool has_delayed(TimePoint due_since) const;
  std::optional<TimePoint> busy_until() const { return links_busy_until_; }
  // The fragments whose rounds will probably open within one step of this learner, while rounds are overdue.
  std::vector<FragmentId> next_in_backlog(const Session& session, Seconds step) const;
  // Moves the round's deadline, so that it stays open for its grace window and for as long as a learner that sets the pace is uploading.
  void follow_uploads(Round& round);
  // The factor on a contribution's weight. It is below 1 if the learner lags.
  double discount_of(const Contribution& member);
  // The members' part of the weight that a complete round would have had.
  double share_of(const Round& round, double members_weight);

  bool downlink_is_full(const Session& session);  // whether more bytes would only queue in the network
  // Estimates when the learner will have adopted the version that has just begun to go out. The fragment's next round waits until then.
  void expect_adoption(Session& session, FragmentId p);
  // A learner that has missed a delta gets whole fragments, one at a time. On a slow link it gets "half" versions, which are rounded to 16
  // bits for all learners.
  bool catches_up_in_turns(const Session& session);
  bool catches_up_by_halves(const Session& session);
  // Whether its whole fragments get all of its link that the deltas leave. Rounds then wait until it has room for their deltas.
  bool catches_up_first(const Session& session);
  bool wants_half(FragmentId p);                      // whether somebody waits for a half version of it
  bool has_room_for_whole(const Session& session);    // whether its next turn has come
  void expect_whole(Session& session, FragmentId p);  // records that it has had its turn

 private:
  Traffic traffic_of(FragmentId p, kernels::Coarseness up, kernels::Coarseness down) const;
  Traffic traffic_of(FragmentId p, const Session& session) const { return traffic_of(p, session.coarseness, fragments_.coarseness()); }
  bool trains(const Session& session) const;
  const Pacing& pacing();
  Pacing pacing_with(const Session* joiner) const;
  LinkCost cost_of_catching_up(const Session& session);
  Seconds halving_s(const Session& session);
  bool keeps_up(const Session& session);
  bool will_keep_up(const Session& session);
  bool is_filling_up(const Session& session);
  bool is_arriving(const Session& session);
  bool lacks_weights(const Session& session) const;
  bool missed_change(Version held, FragmentId p) const;
  Seconds step_of(const Session& session);
  Seconds further_steps(const Session& session, TimePoint since, double steps);
  TimePoint merger_ready_at(FragmentId p);
  TimePoint links_ready_at(FragmentId p);
  TimePoint timed_at(Session& session);
  Seconds timing_s(const Session& session);

  const SyncRate& rate_;
  std::optional<Pacing> pacing_now_;           // the estimate of the links, for this event
  std::optional<TimePoint> links_busy_until_;  // until when a due round is delayed
  TimePoint links_busy_at_ = 0.0;              // when a round was last delayed
};

}  // namespace diloco::syncer_core
