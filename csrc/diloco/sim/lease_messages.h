// What a simulated learner and the syncer tell each other about leases (docs/reference/protocol.md).
#pragma once

#include <bitset>
#include <cstddef>
#include <cstdint>

namespace diloco::sim {

// Positions in the order of a dataset's samples, through all epochs. The learners stop leasing before they reach the last one.
constexpr std::size_t kPositions = 1024;
using Positions = std::bitset<kPositions>;

// It is kPositions for an empty set.
inline std::size_t lowest_of(const Positions& positions) {
  std::size_t at = 0;
  while (at < kPositions && !positions[at]) ++at;
  return at;
}

struct LeaseRequest {
  Positions read, held;
  std::uint64_t want = 0, connected = 0;
};

struct LeaseReply {
  Positions read, granted;
  std::uint64_t connected = 0;
  bool waits = false;
};

}  // namespace diloco::sim
