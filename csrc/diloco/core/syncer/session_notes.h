// What single components keep about a session. The notes are members of the Session, so that they end with it, but each belongs to the
// one component that it names as its friend. The others can use only its public methods.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "diloco/core/rate_mismatch.h"
#include "diloco/core/syncer/step_sizes.h"
#include "diloco/merge/arrival_screen.h"
#include "diloco/wire/messages.h"

namespace diloco::syncer_core {

struct Gathering;

class PresenceNotes {
 public:
  const std::vector<std::uint64_t>& siblings() const { return siblings_; }  // as in its last heartbeat
  double lr() const { return lr_; }
  TimePoint heartbeat_at() const { return heartbeat_at_; }

 private:
  friend class Presence;
  std::vector<std::uint64_t> siblings_;
  TimePoint heartbeat_at_ = 0.0;
  double lr_ = 0.0;                // 0 = not known
  std::uint64_t told_tokens_ = 0;  // of the other learners, in the last heartbeat that it was sent
  std::uint64_t told_rule_state_changes_ = 0;
  TimePoint tells_rule_state_at_ = 0.0;  // at the earliest
  bool told_early_stop_ = false;
  RateMismatch lr_mismatch_;
};

class BudgetNotes {
  friend class Budget;
  RisingSteps steps_;
};

class BufferNotes {
  friend class BufferCheck;
  std::map<std::uint32_t, float> peaks_;  // by tensor: the largest magnitude in its last contribution, also if that was refused
};

class BootstrapNotes {
 public:
  bool damaged(FragmentId p) const { return damaged_.contains(p); }

 private:
  friend class Bootstrap;
  std::set<FragmentId> damaged_;  // its anchor is not what it was sent
};

class PacerNotes {
  friend class Pacer;
  bool kept_up_ = false;                    // its link, when the last round closed
  TimePoint whole_again_at_ = 0.0;          // it is sent no other whole fragment before
  TimePoint half_due_at_ = 0.0;             // it is then sent the next half image, even if its link has no room
  std::optional<TimePoint> untimed_since_;  // when a round first waited for its link to be timed
  struct Expected {
    TimePoint delivery = 0.0, boundary = 0.0;
  };
  std::map<FragmentId, Expected> newest_;  // by when it should have the newest version, and should have ended the step after that
};

class CollectorNotes {
  friend class Collector;
  std::set<FragmentId> armed_;
};

class UploadNotes {
 public:
  bool arriving() const { return !screens_.empty(); }  // a contribution that comes in one part

 private:
  friend class Uploads;
  std::map<FragmentId, std::shared_ptr<ArrivalScreen>> screens_;
  std::map<std::pair<FragmentId, PayloadKind>, std::shared_ptr<Gathering>> gathering_;
};

class MergingNotes {
 public:
  double in_rounds() const { return in_rounds_; }  // moving average of whether a round had its contribution

 private:
  friend class Merging;
  double in_rounds_ = 1.0;
  std::map<FragmentId, unsigned> missed_;  // rounds in a row that closed without the answer
};

class PublisherNotes {
 public:
  // The newest version that was sent. Where a change may follow, and of an island, the next one is sent when this one has been
  // adopted: it may then be a change to it, and all ranks adopt the same.
  Version sent(FragmentId p) const {
    const auto found = sent_.find(p);
    return found == sent_.end() ? Version{} : found->second;
  }
  // A newer version waits for that, or a whole one for its turn between the changes.
  bool holds_back(FragmentId p) const { return held_back_.contains(p); }
  const std::set<FragmentId>& held_back() const { return held_back_; }
  std::size_t unacknowledged() const { return delivered_at_byte_.size(); }  // fragments

 private:
  friend class Publisher;
  std::map<FragmentId, Version> sent_;
  std::set<FragmentId> held_back_;
  std::set<FragmentId> replaced_;                          // other weights than those of its HELLO have been queued
  bool waits_for_turn_ = false;                            // it is sent no weights yet
  std::map<FragmentId, std::uint64_t> delivered_at_byte_;  // first lane: downlink byte at which the fragment's last image ends
};

class FinishNotes {
 public:
  struct Stay {
    TimePoint since = 0.0;
    Seconds limit_s = 0.0;
  };

  bool announced() const { return announced_; }  // it has said FINISH
  bool owes(FragmentId p) const { return owed_.contains(p); }
  bool acknowledged() const { return acknowledged_; }        // FINISH_ACK is out
  const std::optional<Stay>& stay() const { return stay_; }  // it waits for its work to come back, and has not been answered yet
  void write_off(FragmentId p) { owed_.erase(p); }           // the learner no longer has that work
  void write_off_all() { owed_.clear(); }

 private:
  friend class Finishing;
  bool announced_ = false, acknowledged_ = false;
  std::set<FragmentId> owed_;
  std::optional<Stay> stay_;
  std::uint64_t claim_ = 0;  // the run's tokens by its FINISH
};

}  // namespace diloco::syncer_core
