// Accounts for a learner's tokens in one fragment, so that each is merged or discarded exactly once. The tokens before from() are settled,
// and the later ones are local work. The exception is the "limbo" interval, which was sent and then overwritten locally, and which the
// syncer may still merge. The ledger also keeps the sent copies, since they say what may still be merged. It calls nothing. Its methods
// return the intervals that they discard.
#pragma once

#include <cstdint>
#include <vector>

#include "diloco/core/learner_core.h"

namespace diloco::learner_core {

// A copy of anchor - local, encoded for the wire, with the interval of tokens it stands for.
struct Staged {
  StagedImagePtr image;
  BufferPtr left;  // The quantisation error of the copy. It becomes the fragment's residual if the copy is merged.
  std::uint64_t from = 0, to = 0, steps = 0;
  Clock clock = 0;
  Version base;
};

struct SentImage {
  Staged staged;
  std::uint64_t steps_at_to = 0;  // the learner's step count at `to`
  std::uint64_t tag = 0;          // of the transfer
  SessionId session = 0;          // in which it was sent
  std::uint64_t round = 0;        // of the PULL it answers
  bool gone = false;              // Its last byte has been sent.
};

class TokenLedger {
 public:
  using Discards = std::vector<Discard>;
  explicit TokenLedger(FragmentId fragment) : fragment_(fragment) {}

  std::uint64_t from() const { return from_; }
  std::uint64_t from_steps() const { return from_steps_; }  // the learner's step count at from()
  std::uint64_t merged_to() const { return merged_to_; }    // as the adopted version says
  std::uint64_t merged_tokens() const { return merged_tokens_; }
  std::uint64_t merged_contributions() const { return merged_contributions_; }
  std::uint64_t outstanding(std::uint64_t tokens) const { return tokens - from_ + (limbo_to_ - limbo_from_); }
  bool in_limbo() const { return limbo_from_ < limbo_to_; }
  // The quantisation error of the merged copies, which the next copy makes up for. It is null if there is none.
  const ConstBufferPtr& residual() const { return residual_; }
  const std::vector<SentImage>& sent() const { return sent_; }
  // Returns the step up to which the work is settled or sent.
  std::uint64_t sent_steps() const;
  // Returns the sent copy of the tokens from from() to `to`, or null.
  const SentImage* copy_until(std::uint64_t to) const { return copy_of(from_, to); }

  // Starts the ledger of a fragment that was added during training. The earlier tokens count as absent.
  Discards begin_at(std::uint64_t tokens, std::uint64_t steps);
  void add_copy(SentImage copy) { sent_.push_back(std::move(copy)); }
  void copy_has_left(std::uint64_t tag);
  template <class F>
  void forget_copies(const F& which) {
    std::erase_if(sent_, which);
  }
  // The syncer has refused the copy of [from, to).
  Discards refuse_copy(std::uint64_t from, std::uint64_t to, DiscardReason reason);
  // Discards the part of the limbo interval that no remaining sent copy covers.
  Discards shrink_limbo(DiscardReason reason);
  // Discards the local work. What has been sent and may still be merged becomes the limbo interval.
  Discards drop_local_work(std::uint64_t tokens, std::uint64_t steps, DiscardReason reason);
  // Makes the quantisation error of the merged copy the new residual. With error feedback, call it before take_version().
  void commit_residual(std::uint64_t merged_to);
  // Records the adoption of a version that contains this learner's tokens up to `merged_to`.
  Discards take_version(std::uint64_t merged_to);

 private:
  const SentImage* copy_of(std::uint64_t from, std::uint64_t to) const;
  std::uint64_t newest_sent_from(std::uint64_t start) const;
  void discard(Discards& out, std::uint64_t from, std::uint64_t to, DiscardReason reason) const;

  FragmentId fragment_;
  std::uint64_t from_ = 0, from_steps_ = 0, merged_to_ = 0;
  std::uint64_t limbo_from_ = 0, limbo_to_ = 0;  // empty if equal
  std::uint64_t merged_tokens_ = 0, merged_contributions_ = 0;
  std::vector<SentImage> sent_;
  ConstBufferPtr residual_;
};

}  // namespace diloco::learner_core
