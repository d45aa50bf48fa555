// The token ledger of the status, summed over incarnations.
#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <string>

#include "diloco/core/syncer/account.h"

namespace diloco::syncer_core {

// Tokens times fragments, but for those from before a fragment's tensors were added to the model.
inline std::uint64_t processed_by(const LedgerEntry& entry, std::uint64_t fragments) {
  const auto absent = entry.discarded.find(reason_name(DiscardReason::kAbsent));
  const std::uint64_t all = entry.tokens * fragments;
  return all - (absent == entry.discarded.end() ? 0 : std::min(all, absent->second));
}

struct EntrySums {
  std::uint64_t incarnations = 0, processed = 0, merged = 0;
  std::map<std::string, std::uint64_t> discarded;
  void add(const LedgerEntry& entry, std::uint64_t fragments) {
    ++incarnations;
    processed += processed_by(entry, fragments);
    merged += entry.merged_tokens;
    for (const auto& [reason, tokens] : entry.discarded) {
      if (reason != reason_name(DiscardReason::kAbsent)) discarded[reason] += tokens;
    }
  }
  void add(const EntrySums& other) {
    incarnations += other.incarnations;
    processed += other.processed;
    merged += other.merged;
    for (const auto& [reason, tokens] : other.discarded) discarded[reason] += tokens;
  }
};

}  // namespace diloco::syncer_core
