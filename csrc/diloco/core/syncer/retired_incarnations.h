// What remains of the incarnations that the Ledger has retired: their sums by learner id, and the numbers of the latest ones, which may not
// come back. Both are bounded.
#pragma once

#include <algorithm>
#include <deque>
#include <map>
#include <string>

#include "diloco/core/retired_rows.h"
#include "diloco/core/run_progress.h"
#include "diloco/core/syncer/entry_sums.h"

namespace diloco::syncer_core {

class RetiredIncarnations {
 public:
  struct Total {
    RunProgress trained;
    EntrySums sums;
  };

  const std::map<std::string, Total>& by_learner() const { return by_learner_; }
  std::uint64_t tokens() const { return all_.tokens; }
  bool bars(Incarnation incarnation) const { return is_retired_row(incarnation) || std::ranges::count(barred_, incarnation) > 0; }

  // Where every start has a new id, the later ids share the entry "".
  void add(const std::string& learner, std::uint64_t tokens, const EntrySums& sums = {}) {
    Total& total = by_learner_[by_learner_.size() < kMostIds || by_learner_.contains(learner) ? learner : ""];
    total.trained.add(tokens);
    total.sums.add(sums);
    all_.add(tokens);
  }
  void bar(Incarnation incarnation) {
    if (barred_.size() == kMaxIncarnations) barred_.pop_front();
    barred_.push_back(incarnation);
  }
  // Takes up to so many tokens out of the entry "", and returns how many those were.
  std::uint64_t take_back(std::uint64_t tokens) {
    std::uint64_t& unnamed = by_learner_[""].trained.tokens;
    tokens = std::min(tokens, unnamed);
    unnamed -= tokens;
    all_.tokens -= tokens;
    return tokens;
  }

 private:
  static constexpr std::size_t kMostIds = 4096;

  std::map<std::string, Total> by_learner_;
  RunProgress all_;
  std::deque<Incarnation> barred_;
};

}  // namespace diloco::syncer_core
