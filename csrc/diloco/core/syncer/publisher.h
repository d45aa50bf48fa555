// The way down: a version is persisted, then sent to everybody. The newest wins, and nobody waits for a slow reader. It owns the
// PublisherNotes, the queue for the whole model and the delivery times, and calls the Pacer.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <vector>

#include "diloco/core/syncer/pacer.h"

namespace diloco::syncer_core {

constexpr std::uint64_t kTinyModel = 1 << 16;  // elements; below that, nothing is gained by sparing a transfer

class Publisher : Component {
 public:
  Publisher(const Component& base, Pacer& pacer) : Component(base), pacer_(pacer) {}

  void persist(FragmentId p, SavedFragment saved);
  void publish(FragmentId p, std::uint64_t round, Clock clock, Incarnation only = 0);
  void prune_retained(FragmentId p);
  void queue_image(Session& session, FragmentId p);
  static void withdraw(Session& session, FragmentId p);
  void send_held_back(Session& session, FragmentId p);
  void catch_up();
  void pump(Session& session);
  void pump_by_turns();
  void on_credit(Session& session, BulkLane& lane, const Header& header);
  void line_up(Session& session);
  void give_turns();
  TimePoint turns_end_at() const;
  void time_delivery(FragmentId p, TimePoint closed_at) { undelivered_[p] = closed_at; }
  void forget_deliveries() { undelivered_.clear(); }
  Seconds delivery_s() const { return xi_sync_.value_or(0.0); }  // from the close of a round until a learner has its version
  std::uint64_t images_sent() const { return images_sent_; }     // an island counts as one learner
  std::uint64_t changes_sent() const { return changes_sent_; }

 private:
  struct Turn {  // of a learner that is sent the whole model
    SessionId session = 0;
    std::uint64_t lacks = 0, sent = 0;  // bytes: when it came; when `until` was set
    TimePoint until = 0.0;
  };
  struct Renaming {  // a fragment's first version in this epoch, which learners may hold under an earlier name
    Version version;
    Digest digest = 0;
  };
  const Renaming* renaming_for(const Session& session, FragmentId p) const;
  void say_other_weights(const Session& session, FragmentId p);
  bool follows(const Session& session, FragmentId p) const;
  bool has_already(const Session& session, FragmentId p) const;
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
  SessionId served_ = 0;                         // by the last turn under bandwidth_cap_bytes_per_s
  std::map<FragmentId, TimePoint> undelivered_;  // published, not yet at any learner: when its round closed
  Ema xi_sync_{0.3};
  std::uint64_t images_sent_ = 0, changes_sent_ = 0;
};

}  // namespace diloco::syncer_core
