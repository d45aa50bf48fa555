// Which samples of a dataset are in the run's weights. It is a value, and calls nothing in the core.
//
// A learner knows what it has read itself. The rest of its report may come from a checkpoint of a history that the run has abandoned,
// and would make everybody skip data. So that rest counts only from a witness, or for as long as no witness knows better.
#pragma once

#include <cstdint>
#include <utility>

#include "diloco/core/syncer/sample_spans.h"
#include "diloco/wire/lease_messages.h"

namespace diloco::syncer_core {

class ReadRecord {
 public:
  // The run had trained on `tokens` before this record began.
  explicit ReadRecord(std::uint64_t tokens = 0) : tokens_before_(tokens), witnessed_(tokens == 0) {}
  explicit ReadRecord(SampleSpans stored) : certain_(std::move(stored)), tokens_before_(0), witnessed_(true) {}

  // Returns whether all of the report was believed. `early` says that the learners are still gathering after a start of the syncer.
  bool take(const Lease& report, bool witness, bool early);
  void add(const SampleSpans& merged) {
    certain_.add(merged);
    certain_.keep_lowest(kMostReadSpans);
  }
  SampleSpans all() const;

 private:
  void fill_up(SampleSpans& read, const Lease& report) const;

  SampleSpans certain_, provisional_;
  std::uint64_t tokens_before_;
  bool witnessed_;
};

}  // namespace diloco::syncer_core
