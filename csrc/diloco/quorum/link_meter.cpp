#include "diloco/quorum/link_meter.h"

#include <algorithm>
#include <utility>

namespace diloco {

void LinkMeter::Rate::add(std::uint64_t bytes, Seconds took) {
  if (bytes == 0) return;
  seconds_.add(std::max(took, 0.0));
  bytes_.add(static_cast<double>(bytes));
}

void LinkMeter::pulled(FragmentId fragment, std::uint64_t bytes, TimePoint now) {
  if (owed_.empty()) {
    asked_while_idle_ = true;
    progress_at_ = now;
  }
  owed_[fragment] = bytes;
}

void LinkMeter::upload_began(FragmentId fragment, TimePoint now) {
  if (!owed_.contains(fragment)) return;
  if (std::exchange(asked_while_idle_, false)) {
    const Seconds took = now - progress_at_;
    round_trip_s_ = std::min(round_trip_s_.value_or(took), took);
  }
  progress_at_ = now;
}

// A BEGIN travels just ahead of its chunks, so the time since then holds no latency.
void LinkMeter::uploaded(FragmentId fragment, std::uint64_t bytes, TimePoint now) {
  const auto owed = owed_.find(fragment);
  if (owed == owed_.end()) return;
  owed->second -= std::min(owed->second, bytes);
  up_.add(bytes, now - progress_at_);
  progress_at_ = now;
}

void LinkMeter::sent(std::uint64_t bytes, bool last, TimePoint now, std::uint64_t framing) {
  unsent_ = last ? 0 : unsent_ - std::min(unsent_, bytes);
  if (bytes == 0) return;
  sent_ += bytes;
  unacknowledged_.push_back({sent_, now, framing});
}

void LinkMeter::acknowledged(std::uint64_t bytes, TimePoint now) {
  bytes = std::min(bytes, bytes_in_flight());
  if (bytes == 0) return;
  const Seconds took = now - unacknowledged_.front().at;
  quickest_acknowledgement_s_ = std::min(quickest_acknowledgement_s_, took);
  std::uint64_t framing = 0;
  for (const Batch& batch : unacknowledged_) framing += batch.end <= acknowledged_ + bytes ? batch.framing : 0;
  // Until the round trip is known, only bytes that queued behind others, or took far longer than an earlier answer, tell a narrow link
  // from a long one.
  if (round_trip_s_ || unacknowledged_.front().at < acknowledged_at_ || took > 4.0 * quickest_acknowledgement_s_) {
    down_.add(bytes + framing, now - downlink_busy_since());
  }
  acknowledged_ += bytes;
  acknowledged_at_ = now;
  while (!unacknowledged_.empty() && unacknowledged_.front().end <= acknowledged_) unacknowledged_.pop_front();
}

// A PULL may wait for the end of a step. That can take longer than a whole credit window, which would then seem to cost no time.
TimePoint LinkMeter::downlink_busy_since() const {
  const Seconds latency = std::min(round_trip_s(), quickest_acknowledgement_s_);
  return unacknowledged_.empty() ? acknowledged_at_ : std::max(acknowledged_at_, unacknowledged_.front().at + latency);
}

std::uint64_t LinkMeter::largest_owed() const {
  std::uint64_t largest = 0;
  for (const auto& [fragment, bytes] : owed_) largest = std::max(largest, bytes);
  return largest;
}

TimePoint LinkMeter::uplink_free_at(const LinkCost& cost) const {
  Traffic owed;
  for (const auto& [fragment, bytes] : owed_) owed.up += bytes;
  return progress_at_ + (asked_while_idle_ ? round_trip_s() : 0.0) + owed.up_s(cost);
}

TimePoint LinkMeter::downlink_free_at(const LinkCost& cost) const {
  return downlink_busy_since() + Traffic{0, unsent_ + bytes_in_flight()}.down_s(cost);
}

}  // namespace diloco
