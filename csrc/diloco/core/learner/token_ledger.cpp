#include "diloco/core/learner/token_ledger.h"

#include <algorithm>

namespace diloco::learner_core {

TokenLedger::Discards TokenLedger::begin_at(std::uint64_t tokens, std::uint64_t steps) {
  from_ = tokens;
  from_steps_ = steps;
  Discards out;
  discard(out, 0, tokens, DiscardReason::kAbsent);
  return out;
}

std::uint64_t TokenLedger::sent_steps() const { return std::max(from_steps_, sent_.empty() ? 0 : sent_.back().steps_at_to); }

void TokenLedger::copy_has_left(std::uint64_t tag) {
  constexpr std::ptrdiff_t kKept = 2;  // the one that the syncer holds, and the one that may replace it
  for (SentImage& copy : sent_) copy.gone = copy.gone || copy.tag == tag;
  while (std::ranges::count(sent_, true, &SentImage::gone) > kKept) sent_.erase(std::ranges::find(sent_, true, &SentImage::gone));
}

TokenLedger::Discards TokenLedger::refuse_copy(std::uint64_t from, std::uint64_t to, DiscardReason reason) {
  forget_copies([&](const SentImage& copy) { return copy.gone && copy.staged.from == from && copy.staged.to == to; });
  return from == limbo_from_ ? shrink_limbo(reason) : Discards{};
}

TokenLedger::Discards TokenLedger::shrink_limbo(DiscardReason reason) {
  Discards out;
  if (!in_limbo()) return out;
  const std::uint64_t end = std::min(newest_sent_from(limbo_from_), limbo_to_);
  discard(out, end, limbo_to_, reason);
  limbo_to_ = end;
  return out;
}

TokenLedger::Discards TokenLedger::drop_local_work(std::uint64_t tokens, std::uint64_t steps, DiscardReason reason) {
  Discards out;
  const std::uint64_t sent_to = newest_sent_from(from_);
  if (sent_to > from_) {
    discard(out, limbo_from_, limbo_to_, DiscardReason::kOverwritten);
    limbo_from_ = from_;
    limbo_to_ = sent_to;
    discard(out, from_, sent_to, DiscardReason::kInFlight);
  }
  discard(out, sent_to, tokens, reason);
  from_ = tokens;
  from_steps_ = steps;
  return out;
}

// The quantisation error of a copy that was not merged is dropped together with that copy's work.
void TokenLedger::commit_residual(std::uint64_t merged_to) {
  const bool limbo = merged_to <= from_;
  const std::uint64_t from = limbo ? limbo_from_ : from_;
  if (limbo && (!in_limbo() || merged_to <= from)) return;
  // If the copy is gone, its error is unknown. The old residual was sent with it, and must not be sent again.
  const SentImage* merged = copy_of(from, merged_to);
  residual_ = merged ? merged->staged.left : nullptr;
}

TokenLedger::Discards TokenLedger::take_version(std::uint64_t merged_to) {
  Discards out;
  const bool settles_limbo = in_limbo() && merged_to > limbo_from_;
  merged_contributions_ += settles_limbo || merged_to > from_ ? 1 : 0;
  if (settles_limbo) {
    const std::uint64_t merged = merged_to > from_ ? limbo_from_ : std::min(merged_to, limbo_to_);
    merged_tokens_ += merged - limbo_from_;
    discard(out, merged, limbo_to_, DiscardReason::kOverwritten);
    limbo_from_ = limbo_to_ = 0;
  }
  if (merged_to > from_) {
    if (const SentImage* merged = copy_until(merged_to)) from_steps_ = merged->steps_at_to;
    merged_tokens_ += merged_to - from_;
    from_ = merged_to;
  }
  merged_to_ = merged_to;
  return out;
}

const SentImage* TokenLedger::copy_of(std::uint64_t from, std::uint64_t to) const {
  const auto found = std::ranges::find_if(sent_, [&](const SentImage& copy) { return copy.staged.from == from && copy.staged.to == to; });
  return found == sent_.end() ? nullptr : &*found;
}

// Returns the end of the longest sent copy that begins at `start`, or `start` if there is none.
std::uint64_t TokenLedger::newest_sent_from(std::uint64_t start) const {
  std::uint64_t end = start;
  for (const SentImage& copy : sent_) {
    if (copy.staged.from == start) end = std::max(end, copy.staged.to);
  }
  return end;
}

void TokenLedger::discard(Discards& out, std::uint64_t from, std::uint64_t to, DiscardReason reason) const {
  if (from < to) out.push_back({fragment_, from, to, reason});
}

}  // namespace diloco::learner_core
