#include "diloco/quorum/link_meter.h"

#include <algorithm>
#include <limits>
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

void LinkMeter::queued(FragmentId fragment, std::uint64_t bytes, TimePoint now) {
  // A newer version takes the place of one that waits.
  downloads_.try_emplace(fragment, Download{bytes, now, false}).first->second.bytes = bytes;
}

void LinkMeter::delivered(FragmentId fragment, TimePoint now) {
  const auto node = downloads_.extract(fragment);
  if (!node) return;
  const Download& download = node.mapped();
  joining_ -= download.joining ? 1 : 0;
  // Until the round trip is known, a long link cannot be told from a narrow one.
  if (round_trip_s_) down_.add(download.bytes, now - std::max(delivered_at_, download.queued_at + *round_trip_s_));
  delivered_at_ = now;
}

void LinkMeter::mark_joining() {
  for (auto& [fragment, download] : downloads_) download.joining = true;
  joining_ = downloads_.size();
}

TimePoint LinkMeter::uplink_free_at(const LinkCost& cost) const {
  Traffic owed;
  for (const auto& [fragment, bytes] : owed_) owed.up += bytes;
  return progress_at_ + (asked_while_idle_ ? round_trip_s() : 0.0) + owed.up_s(cost);
}

TimePoint LinkMeter::downlink_free_at(const LinkCost& cost) const {
  if (downloads_.empty()) return delivered_at_;
  Traffic queued;
  TimePoint first = std::numeric_limits<TimePoint>::max();
  for (const auto& [fragment, download] : downloads_) {
    queued.down += download.bytes;
    first = std::min(first, download.queued_at);
  }
  return std::max(delivered_at_, first + round_trip_s()) + queued.down_s(cost);
}

}  // namespace diloco
