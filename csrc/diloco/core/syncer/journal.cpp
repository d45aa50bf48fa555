#include "diloco/core/syncer/journal.h"

#include <algorithm>

namespace diloco::syncer_core {

namespace {

// Returns a number for each mark, under which its retries are counted.
SampleSpans numbers_of_marks(const Batch& batch) {
  constexpr std::uint64_t kSpread = 0x9e37'79b9'7f4a'7c15;
  SampleSpans numbers;
  for (const Mark& mark : batch.marks) {
    const std::uint64_t number = (((((mark.at + 1) * kSpread) + mark.epoch) * kSpread) + mark.taken) % kLastPosition;
    numbers.add(number, number + 1);
  }
  return numbers;
}

std::size_t bytes_of(const Batch& batch) {
  std::size_t sum = sizeof(Batch) + (batch.read.size() * sizeof(std::uint64_t));
  for (const Mark& mark : batch.marks) sum += sizeof(Mark) + mark.state.size() + mark.name.size();
  return sum;
}

}  // namespace

void Retries::count(const SampleSpans& samples, bool refused) {
  constexpr std::size_t kMostSpans = 1 << 16;
  if (at_least_.front().size() + refused_.size() > kMostSpans) *this = {};
  if (refused) refused_.add(samples);
  SampleSpans again = samples;
  for (SampleSpans& level : at_least_) {
    const SampleSpans fresh = again.without(level);
    level.add(fresh);
    again = again.without(fresh);
  }
}

SampleSpans Retries::used_up_among(const SampleSpans& samples, bool refused) const {
  const SampleSpans retried = samples.without(at_least_.back());
  return samples.without(refused ? retried.without(refused_) : retried);
}

std::size_t Journal::take(const Lease& report, bool room) {
  if (report.rewinds < rewinds || report.after > heard) return 0;
  if (report.rewinds > rewinds) batches.clear();  // The stored record is older than that rewind.
  rewinds = report.rewinds;
  std::size_t gained = 0;
  for (const Batch& batch : report.batches) {
    if (batch.id <= heard) continue;
    heard = batch.id;
    for (Mark& mark : batches.emplace_back(batch).marks) {
      if (!room) mark.state = std::string();
    }
    gained += bytes_of(batches.back());
  }
  return gained;
}

bool Journal::settle(const TokenFates& fates, Retries& retries, const Visit& read) {
  bool gave_up = false;
  for (; !batches.empty() && fates.is_settled(batches.front().token); batches.pop_front()) {
    const Batch& batch = batches.front();
    const bool refused = fates.is_refused(batch.token);
    if (!fates.is_lost(batch.token)) {
      read(batch);
    } else if (!in_order) {
      const SampleSpans samples(batch.read), abandoned = retries.used_up_among(samples, refused);
      retries.count(samples, refused);
      read({.read = abandoned.edges()});
      gave_up = gave_up || !abandoned.empty();
    } else if (!retries.used_up_among(numbers_of_marks(batch), refused).empty()) {
      read(batch);
      gave_up = true;
    } else {
      for (const Batch& one : batches) {
        if (fates.dropped.contains(one.token)) retries.count(numbers_of_marks(one), fates.is_refused(one.token));
      }
      batches.clear();
      ++rewinds;
      break;
    }
  }
  return gave_up;
}

void Journal::for_each_expected(const TokenFates& fates, const Visit& visit) const {
  for (const Batch& batch : batches) {
    if (!fates.is_lost(batch.token)) {
      visit(batch);
    } else if (in_order) {
      return;
    }
  }
}

std::size_t Journal::bytes() const {
  std::size_t sum = sizeof(Journal);
  for (const Batch& batch : batches) sum += bytes_of(batch);
  return sum;
}

}  // namespace diloco::syncer_core
