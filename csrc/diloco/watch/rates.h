// Turns the counters of syncer shards into recent rates. A shard that restarts begins again at zero, which is no negative rate.
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <optional>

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
  // Since the first sample, over all shards and their restarts.
  std::uint64_t rounds() const { return rounds_; }
  std::uint64_t incomplete_rounds() const { return incomplete_rounds_; }

 private:
  void append(std::deque<ShardCounters>& samples, const ShardCounters& now, Seconds window);

  std::map<std::uint32_t, std::deque<ShardCounters>> samples_;  // by shard, oldest first
  std::uint64_t rounds_ = 0, incomplete_rounds_ = 0;
};

}  // namespace diloco::watch
