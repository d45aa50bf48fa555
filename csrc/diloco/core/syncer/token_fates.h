// What has become of the tokens of one incarnation. Tokens are numbered from 1, and the number 0 stands for what needs no merge.
#pragma once

#include <cstdint>
#include <limits>

#include "diloco/core/syncer/sample_spans.h"

namespace diloco::syncer_core {

struct TokenFates {
  static constexpr std::uint64_t kAll = std::numeric_limits<std::uint64_t>::max();

  std::uint64_t merged_to = 0;    // Every fragment has merged or passed over the tokens up to this one.
  std::uint64_t expected_to = 0;  // Later ones are neither merged nor under way. It is kAll while the learner trains.
  SampleSpans dropped;            // Some fragment will never have these.
  SampleSpans refused;            // These are among the dropped ones.

  bool is_lost(std::uint64_t token) const { return token > expected_to || dropped.contains(token); }
  // Whether its fate is final. A run of dropped tokens may grow until every fragment has passed it.
  bool is_settled(std::uint64_t token) const { return dropped.end_of(token) <= merged_to; }
  // Whether a refusal has caused the run of dropped tokens that it lies in.
  bool is_refused(std::uint64_t token) const {
    const auto same_run = [&](std::uint64_t edge) { return dropped.end_of(edge) == dropped.end_of(token); };
    return dropped.contains(token) && std::ranges::any_of(refused.edges(), same_run);
  }
  std::uint64_t under_way_of(std::uint64_t tokens) const {
    return SampleSpans({std::min(tokens, merged_to) + 1, std::min(tokens, expected_to) + 1}).without(dropped).samples();
  }
  std::uint64_t lost_of(std::uint64_t tokens) const {
    return tokens - SampleSpans({1, std::min(tokens, expected_to) + 1}).without(dropped).samples();
  }
};

}  // namespace diloco::syncer_core
