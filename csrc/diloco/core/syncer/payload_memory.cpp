#include "diloco/core/syncer/payload_memory.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::syncer_core {

// In lockstep a round waits for every learner, and otherwise only for a quorum.
std::string PayloadMemory::shortage(std::size_t learners) const {
  const bool lockstep = settings().mode == Mode::kLockstep;
  const std::uint64_t of = lockstep ? std::max<std::uint64_t>(learners, settings().min_quorum) : settings().min_quorum;
  if (of * fragments_.largest_contribution() <= options().payload_memory_bytes) return {};
  return fmt::format(
      "a round needs {} contributions ({}) to a fragment at once, of up to {} bytes each; this syncer may hold "
      "{} bytes (payload_memory_bytes, by default half of its machine's memory): raise that, or num_fragments in a new run",
      of, lockstep ? "lockstep: of all connected learners" : "min_quorum", fragments_.largest_contribution(),
      options().payload_memory_bytes);
}

PayloadMemory::Usage PayloadMemory::usage() const {
  std::uint64_t requested = 0;
  for (const Session& session : sessions_.live()) requested += session.pulls.reserved_bytes();
  Usage usage{requested, requested};
  rounds_.for_each_held([&](const Contribution& held) {
    usage.held += held.bytes();
    usage.reserved += held.payload ? fragments_[held.begin.fragment].contribution.bytes : 0;
  });
  return usage;
}

// The worst case is a quorum plus two contributions of each learner to each fragment: one that is held, and one that may replace it. What
// disconnected learners have left is merged with its fragment's next round.
bool PayloadMemory::scarce() const {
  std::uint64_t model = 0;
  for (FragmentId p = 0; p < fragments_.size(); ++p) model += fragments_.owns(p) ? fragments_[p].contribution.bytes : 0;
  return 2 * sessions_.live_count() * model + settings().min_quorum * fragments_.largest_contribution() > options().payload_memory_bytes;
}

bool PayloadMemory::payload_fits(const Session& session, FragmentId p) const {
  if (settings().mode == Mode::kLockstep) return true;  // round_fits() has reserved room for everybody.
  const std::uint64_t needed = usage().reserved + fragments_[p].contribution.bytes;
  if (needed > options().payload_memory_bytes) return false;
  if (settings().trigger == Trigger::kArrival || !scarce()) return true;
  if (!session.account->mailbox[p] && quorum_lacks(p) > 0) return true;  // The round's quorum was promised this room.
  const auto [quorums, lacking] = promised();
  const std::uint64_t quorum = settings().min_quorum * fragments_.largest_contribution();
  return needed + lacking + (quorum - std::min(quorum, quorums)) <= options().payload_memory_bytes;
}

// In lockstep, every learner contributes to every open round, and one round may always be open.
bool PayloadMemory::round_fits(FragmentId p) const {
  const std::uint64_t bytes = fragments_[p].contribution.bytes;
  if (settings().mode == Mode::kDecoupled) {
    return usage().reserved + promised().lacking + quorum_lacks(p) * bytes <= options().payload_memory_bytes;
  }
  std::uint64_t open = bytes;
  for (const auto& [number, round] : rounds_.all()) open += fragments_[round.fragment].contribution.bytes;
  return rounds_.all().empty() || sessions_.live_count() * open <= options().payload_memory_bytes;
}

// Returns how many contributions the fragment's quorum lacks. Requested ones count as present.
std::size_t PayloadMemory::quorum_lacks(FragmentId p) const {
  std::size_t there = 0;
  for (const auto& [incarnation, account] : ledger_.accounts()) there += account.mailbox[p].has_value();
  for (const auto& [id, session] : sessions_.all()) {
    there += session.control != 0 && session.pulls.has(p) && !session.account->mailbox[p];
  }
  for (const auto& [job, info] : rounds_.jobs()) {  // A learner whose upload is being validated is not asked again.
    there += info.fragment == p && info.contribution.payload && !ledger_.account(info.contribution.incarnation).mailbox[p];
  }
  return settings().min_quorum - std::min<std::size_t>(there, settings().min_quorum);
}

PayloadMemory::Promised PayloadMemory::promised() const {
  Promised out;
  for (const auto& [number, round] : rounds_.all()) {
    if (round.phase != RoundPhase::kCollecting) continue;
    const std::uint64_t bytes = fragments_[round.fragment].contribution.bytes;
    out.quorums += settings().min_quorum * bytes;
    out.lacking += quorum_lacks(round.fragment) * bytes;
  }
  return out;
}

}  // namespace diloco::syncer_core
