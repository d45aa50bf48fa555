// Keeps the contributions that the syncer has requested or holds within payload_memory_bytes. Each open round is promised room for what its
// quorum still lacks. A contribution beyond a quorum must leave room for a quorum of the largest fragment. So an open round can always be
// filled, and if none is open, one can be opened. It owns no state, and calls no component.
#pragma once

#include <cstdint>
#include <string>

#include "diloco/core/syncer/component.h"

namespace diloco::syncer_core {

class PayloadMemory : Component {
 public:
  // The bytes of all contributions that have been requested, wait in a mailbox, or are being validated or merged.
  struct Usage {
    std::uint64_t held = 0;  // This counts those that have arrived at their real size.
    // This counts each at the size that was reserved for it, even if an island has sent fewer bytes. Otherwise a late contribution could
    // take the difference, and occupy the room that the next quorum needs.
    std::uint64_t reserved = 0;
  };

  explicit PayloadMemory(const Component& base) : Component(base) {}

  // Returns why the rounds of so many learners cannot fit into the memory, or "" if they can.
  std::string shortage(std::size_t learners) const;
  Usage usage() const;
  // Whether the memory might not hold all that the connected learners could send.
  bool scarce() const;
  // Whether this learner may be asked for a contribution to the fragment now.
  bool payload_fits(const Session& session, FragmentId p) const;
  // Whether a round of the fragment may be opened now.
  bool round_fits(FragmentId p) const;

 private:
  struct Promised {
    std::uint64_t quorums = 0, lacking = 0;  // bytes of the quorums of open rounds, and of what they lack
  };
  std::size_t quorum_lacks(FragmentId p) const;
  Promised promised() const;
};

}  // namespace diloco::syncer_core
