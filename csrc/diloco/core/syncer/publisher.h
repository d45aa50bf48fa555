// Has each new version stored, and then sends it to the learners, as a delta ("change") where possible. A newer version replaces one that
// is still queued, and nobody waits for a slow receiver. It owns the PublisherNotes, the queue for downloads of the whole model and the
// delivery times, and calls the Pacer.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "diloco/core/syncer/pacer.h"

namespace diloco::syncer_core {

constexpr std::uint64_t kTinyModel = 1 << 16;  // A model with fewer elements is sent even to a learner that has it.

class Publisher : Component {
 public:
  Publisher(const Component& base, Pacer& pacer) : Component(base), pacer_(pacer) {}

  // Emits a Persist action. Merging::on_persisted() follows when the shell has carried it out.
  void persist(FragmentId p, SavedFragment saved);
  // Sends the fragment's current version to all learners. With trigger = arrival it goes only to `only`, and the others get it after their
  // own next contribution. `round` is 0 for first weights.
  void publish(FragmentId p, std::uint64_t round, Clock clock, Incarnation only = 0);
  // With anchor = syncer, frees the earlier versions that no contribution can be based on any more.
  void prune_retained(FragmentId p);
  // Queues the fragment's current version for this learner, or holds it back while an earlier one is on its way.
  void queue_image(Session& session, FragmentId p);
  // Removes a queued version whose transfer has not begun.
  static void withdraw(Session& session, FragmentId p);
  // Sends the version that was held back, once the learner has adopted the one before it.
  void send_held_back(Session& session, FragmentId p);
  // Sends whole fragments, one at a time, to learners that have missed a delta.
  void catch_up();
  // Sends as many queued chunks as this learner's flow control allows.
  void pump(Session& session);
  // Under bandwidth_cap_bytes_per_s, sends one chunk to each learner in turn until the cap is reached.
  void pump_by_turns();
  void on_credit(Session& session, BulkLane& lane, const Header& header);
  // Puts a joining learner that lacks much of the model into a queue, of which give_turns() serves max_full_transfers at a time. Many
  // joiners then take a bounded share of the link, and the first of them can train early.
  void line_up(Session& session);
  void give_turns();
  TimePoint turns_end_at() const;
  // Starts to measure how long the version of a round that closed then takes to reach a learner.
  void time_delivery(FragmentId p, TimePoint closed_at) { undelivered_[p] = closed_at; }
  void forget_deliveries() { undelivered_.clear(); }
  Seconds delivery_s() const { return xi_sync_.value_or(0.0); }  // from the close of a round until a learner has its version
  std::uint64_t images_sent() const { return images_sent_; }     // an island counts as one learner
  std::uint64_t changes_sent() const { return changes_sent_; }

 private:
  struct Turn {  // A learner's place in the queue for the whole model.
    SessionId session = 0;
    std::uint64_t lacks = 0, sent = 0;  // the bytes that it lacked on joining, and those sent when `until` was set
    TimePoint until = 0.0;
  };
  struct Renaming {  // A fragment's first version in this epoch. Learners may hold the same weights under an earlier version.
    Version version;
    Digest digest = 0;
  };
  const Renaming* renaming_for(const Session& session, FragmentId p) const;
  void log_other_weights(const Session& session, FragmentId p);
  bool can_send_delta(const Session& session, FragmentId p) const;
  bool started_with_it(const Session& session, FragmentId p) const;
  bool waits_its_turn(const Session& session, FragmentId p);
  void enqueue(Session& session, FragmentId p);
  std::optional<FragmentId> next_whole(const Session& session);
  std::uint64_t send_images(Session& session, std::uint64_t at_most);
  void note_delivery(Session& session, std::uint64_t received);
  bool turn_goes_on(Turn& turn);

  Pacer& pacer_;
  std::map<FragmentId, Renaming> renamings_;
  bool said_other_weights_ = false;
  std::vector<Turn> turns_;
  std::deque<Turn> waiting_;
  std::optional<TimePoint> crowded_since_;
  SessionId served_ = 0;                         // the session that pump_by_turns() has served last
  std::map<FragmentId, TimePoint> undelivered_;  // when the round closed, for each version that no learner has yet
  Ema xi_sync_{0.3};
  std::uint64_t images_sent_ = 0, changes_sent_ = 0;
};

}  // namespace diloco::syncer_core
