// Turns the counters of syncer shards into recent rates. A shard that restarts begins again at zero, which is no negative rate.
#pragma once

#include <array>
#include <cstdint>
#include <deque>
#include <map>
#include <optional>
#include <utility>

#include "diloco/watch/run_state.h"

namespace diloco::watch {

class Rates {
 public:
  // A value is missing until there are two samples, or a round, to measure it with.
  struct Recent {
    std::optional<double> tokens_per_s, bytes_in_per_s, bytes_out_per_s;
    std::optional<double> completeness;  // merged contributions per expected one
  };

  // The rates are averages over two sync intervals, from 10 s to 10 min.
  Recent add(const RunState& run);
  // The members that kSums lists count since the first sample, over all shards and their restarts.
  const ShardCounters& sums() const { return sums_; }
  static constexpr auto kSums = std::to_array<std::pair<const char*, std::uint64_t ShardCounters::*>>({
      {"rounds", &ShardCounters::rounds},
      {"incomplete_rounds", &ShardCounters::incomplete_rounds},
      {"bytes_in", &ShardCounters::bytes_in},
      {"bytes_out", &ShardCounters::bytes_out},
      {"expected", &ShardCounters::expected},
      {"contributions", &ShardCounters::contributions},
  });

 private:
  void append(std::deque<ShardCounters>& samples, const ShardCounters& now, Seconds window);

  std::map<std::uint32_t, std::deque<ShardCounters>> samples_;  // by shard, oldest first
  ShardCounters sums_;
};

}  // namespace diloco::watch
