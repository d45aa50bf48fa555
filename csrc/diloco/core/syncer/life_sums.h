// The token ledger of the status, summed over incarnations.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <string>

#include "diloco/core/syncer/account.h"

namespace diloco::syncer_core {

// Tokens times fragments, but for those from before a fragment's tensors were added to the model.
inline std::uint64_t processed_by(const Life& life, std::uint64_t fragments) {
  const auto absent = life.discarded.find(reason_name(DiscardReason::kAbsent));
  const std::uint64_t all = life.tokens * fragments;
  return all - (absent == life.discarded.end() ? 0 : std::min(all, absent->second));
}

struct LifeSums {
  std::uint64_t lives = 0, processed = 0, merged = 0;
  std::map<std::string, std::uint64_t> discarded;
  void add(const Life& life, std::uint64_t fragments) {
    ++lives;
    processed += processed_by(life, fragments);
    merged += life.merged_tokens;
    for (const auto& [reason, tokens] : life.discarded) {
      if (reason != reason_name(DiscardReason::kAbsent)) discarded[reason] += tokens;
    }
  }
  void add(const LifeSums& other) {
    lives += other.lives;
    processed += other.processed;
    merged += other.merged;
    for (const auto& [reason, tokens] : other.discarded) discarded[reason] += tokens;
  }
};

}  // namespace diloco::syncer_core
