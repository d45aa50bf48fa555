#include "diloco/watch/rates.h"

#include <algorithm>

namespace diloco::watch {

void Rates::append(std::deque<ShardCounters>& samples, const ShardCounters& now, Seconds window) {
  if (!samples.empty()) {
    const ShardCounters last = samples.back();
    if (now.uptime_s == last.uptime_s) return;
    const bool restarted = now.uptime_s < last.uptime_s || now.rounds < last.rounds || now.bytes_in < last.bytes_in;
    for (const auto& [name, sum] : kSums) sums_.*sum += now.*sum - (restarted ? 0 : std::min(last.*sum, now.*sum));
    // In a new syncer epoch the run's tokens jump to what the learners or the state directory had.
    if (restarted || now.epoch != last.epoch || now.run_tokens < last.run_tokens) samples.clear();
  }
  samples.push_back(now);
  // The time that the learners take to start is no part of a rate.
  while (samples.size() > 2 && (now.uptime_s - samples[1].uptime_s >= window || samples[1].run_tokens == 0)) samples.pop_front();
}

Rates::Recent Rates::add(const RunState& run) {
  const Seconds window = std::clamp(2.0 * run.sync_interval_s(), 10.0, 600.0);
  const auto growth = [](std::uint64_t from, std::uint64_t to) { return static_cast<double>(to - std::min(from, to)); };
  Recent recent;
  double expected = 0.0, contributions = 0.0;
  Seconds longest = 0.0;
  for (const auto& [index, now] : run.shards) {
    append(samples_[index], now, window);
    const ShardCounters& then = samples_[index].front();
    const Seconds passed = now.uptime_s - then.uptime_s;
    if (passed <= 0.0) continue;
    // Every shard counts all tokens, and only its own bytes and rounds.
    if (passed > longest) recent.tokens_per_s = growth(then.run_tokens, now.run_tokens) / passed;
    longest = std::max(longest, passed);
    recent.bytes_in_per_s = recent.bytes_in_per_s.value_or(0.0) + growth(then.bytes_in, now.bytes_in) / passed;
    recent.bytes_out_per_s = recent.bytes_out_per_s.value_or(0.0) + growth(then.bytes_out, now.bytes_out) / passed;
    expected += growth(then.expected, now.expected);
    contributions += growth(then.contributions, now.contributions);
  }
  if (expected > 0.0) recent.completeness = contributions / expected;
  return recent;
}

}  // namespace diloco::watch
