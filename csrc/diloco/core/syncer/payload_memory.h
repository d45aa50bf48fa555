// Payload memory: how many contributions may be on their way, held or merged at once. An open round is promised what its quorum still
// lacks, and whatever comes beyond a quorum leaves room for the quorum of the largest fragment; so a round that is open can be filled, and
// when none is open one can be opened. It owns no state, and calls no component.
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
    // This counts each at the size that was reserved for it, even if it came in a narrower codec. Otherwise a late contribution could
    // take the difference, and occupy the room that the next quorum needs.
    std::uint64_t reserved = 0;
  };

  explicit PayloadMemory(const Component& base) : Component(base) {}

  std::string shortage(std::size_t learners) const;
  Usage usage() const;
  bool scarce() const;
  bool payload_fits(const Session& session, FragmentId p) const;
  bool round_fits(FragmentId p) const;

 private:
  struct Promised {
    std::uint64_t quorums = 0, lacking = 0;  // bytes of the quorums of open rounds, and of what they lack
  };
  std::size_t quorum_lacks(FragmentId p) const;
  Promised promised() const;
};

}  // namespace diloco::syncer_core
