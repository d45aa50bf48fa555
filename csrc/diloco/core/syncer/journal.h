// The batches that one incarnation has reported of a dataset, until their steps are merged or lost (docs/reference/faults.md). These are
// values, and call nothing in the core.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <functional>
#include <string>

#include "diloco/core/syncer/token_fates.h"
#include "diloco/wire/lease_messages.h"

namespace diloco::syncer_core {

// Counts how often samples were given back, so that a loop over the data ends.
class Retries {
 public:
  void count(const SampleSpans& samples, bool refused);
  // Returns those that are not given back again. A sample that is refused a second time has probably caused that.
  SampleSpans used_up_among(const SampleSpans& samples, bool refused) const;

 private:
  std::array<SampleSpans, 3> at_least_;  // once, twice and three times
  SampleSpans refused_;
};

struct Journal {
  using Visit = std::function<void(const Batch&)>;

  Incarnation incarnation = 0;
  std::string learner;
  std::uint64_t share = 0;
  bool invited = false;
  bool in_order = false;  // Its position is a mark, which cannot pass a lost batch. The learner must rewind instead.
  std::uint64_t heard = 0, rewinds = 0;
  std::deque<Batch> batches = {};

  // Appends the batches that are new. Without `room`, it leaves out their states. Returns the bytes that it has gained.
  std::size_t take(const Lease& report, bool room);
  // Removes the batches whose fate is final, and visits what is read for good. Returns whether it has given up on lost samples.
  bool settle(const TokenFates& fates, Retries& retries, const Visit& read);
  // Visits what is merged or under way.
  void for_each_expected(const TokenFates& fates, const Visit& visit) const;
  // The learner may forget the batches up to this id.
  std::uint64_t settled() const { return batches.empty() ? heard : batches.front().id - 1; }
  std::size_t bytes() const;
};

}  // namespace diloco::syncer_core
