// What the syncer measures of one learner's link, and the times that it expects from that. The measurements come from the
// transfers of the run itself; nothing is sent for them.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <limits>
#include <map>
#include <optional>

#include "diloco/base/types.h"
#include "diloco/quorum/ema.h"

namespace diloco {

// Seconds per byte. 0 stands for a direction that has not been measured yet.
struct LinkCost {
  double up = 0.0, down = 0.0;
};

// The bytes of a fragment, or of the whole model, in each direction.
struct Traffic {
  std::uint64_t up = 0, down = 0;

  Seconds up_s(const LinkCost& cost) const { return static_cast<double>(up) * cost.up; }
  Seconds down_s(const LinkCost& cost) const { return static_cast<double>(down) * cost.down; }
};

class LinkMeter {
 public:
  // WELCOME is sent, and its answer arrives. That tells the latency of the first download from its length.
  void welcomed(TimePoint now) { acknowledged_at_ = now; }
  void answered(TimePoint now) { quickest_acknowledgement_s_ = std::min(quickest_acknowledgement_s_, now - acknowledged_at_); }

  // The uplink: a PULL is sent, its BEGIN arrives, chunks arrive, and the upload ends, complete or not.
  void pulled(FragmentId fragment, std::uint64_t bytes, TimePoint now);
  void upload_began(FragmentId fragment, TimePoint now);
  void uploaded(FragmentId fragment, std::uint64_t bytes, TimePoint now);
  void upload_ended(FragmentId fragment) { owed_.erase(fragment); }

  // The downlink: bytes enter the outbox, leave it, and are acknowledged. `last`: the outbox is empty now. `framing`: further
  // bytes that have taken the link's time, and that no acknowledgement counts.
  void queued(std::uint64_t bytes) { unsent_ += bytes; }
  void sent(std::uint64_t bytes, bool last, TimePoint now, std::uint64_t framing = 0);
  void acknowledged(std::uint64_t bytes, TimePoint now);
  // What is queued now is the model that a learner needs when it joins or returns.
  void mark_joining() { joined_at_byte_ = sent_ + unsent_; }
  // What is queued now is the run's first weights, which all learners download at the same time.
  void mark_first_weights() { first_weights_end_ = sent_ + unsent_; }

  LinkCost cost() const { return {up_.per_byte(), down_.per_byte()}; }
  bool is_timed() const { return up_.is_timed() || down_.is_timed(); }
  bool is_uploading() const { return !owed_.empty() && !asked_while_idle_; }
  bool joining() const { return acknowledged_ < std::min(joined_at_byte_, sent_ + unsent_); }
  std::uint64_t first_weights_left() const {
    return std::max(acknowledged_, std::min(first_weights_end_, sent_ + unsent_)) - acknowledged_;
  }
  std::uint64_t bytes_in_flight() const { return sent_ - acknowledged_; }
  std::uint64_t largest_owed() const;  // bytes that one upload still lacks
  Seconds round_trip_s() const { return round_trip_s_.value_or(0.0); }
  // The same, or before the first PULL an upper bound from the acknowledgements. It is 0 without either.
  Seconds latency_s() const { return round_trip_s_.value_or(acknowledged_ > 0 ? quickest_acknowledgement_s_ : 0.0); }
  // When the uplink last made progress, or was asked while it was idle.
  TimePoint progress_at() const { return progress_at_; }
  // When the syncer will have all that it has asked for, and when all that it has queued will be acknowledged.
  TimePoint uplink_free_at(const LinkCost& cost) const;
  TimePoint downlink_free_at(const LinkCost& cost) const;

 private:
  // A ratio of two moving averages, so that large transfers count for more than small ones.
  class Rate {
   public:
    void add(std::uint64_t bytes, Seconds took);
    bool is_timed() const { return bytes_.has_value(); }
    double per_byte() const { return seconds_.value_or(0.0) / bytes_.value_or(1.0); }

   private:
    Ema seconds_{0.1}, bytes_{0.1};
  };
  struct Batch {
    std::uint64_t end = 0;  // sent_ after it
    TimePoint at = 0.0;
    std::uint64_t framing = 0;
  };

  // When the oldest unacknowledged byte began to count against the downlink, as its acknowledgement will show it.
  TimePoint downlink_busy_since() const;

  Rate up_, down_;
  std::map<FragmentId, std::uint64_t> owed_;  // bytes that have not arrived
  std::deque<Batch> unacknowledged_;
  std::uint64_t unsent_ = 0, sent_ = 0, acknowledged_ = 0;
  std::uint64_t joined_at_byte_ = 0, first_weights_end_ = 0;
  bool asked_while_idle_ = false;
  std::optional<Seconds> round_trip_s_;  // the shortest time from a PULL to its BEGIN
  Seconds quickest_acknowledgement_s_ = std::numeric_limits<Seconds>::infinity();
  TimePoint progress_at_ = 0.0, acknowledged_at_ = 0.0;
};

}  // namespace diloco
