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
  explicit PayloadMemory(const Component& base) : Component(base) {}

  std::string shortage(std::size_t learners) const;
  std::uint64_t bytes_held() const;
  bool scarce() const;
  bool payload_fits(const Session& session, FragmentId p) const;
  bool round_fits(FragmentId p) const;

 private:
  struct Promised {
    std::uint64_t quorums = 0, lacking = 0;  // bytes of the quorums of open rounds, and of what they lack
  };
  std::uint64_t bytes_reserved() const;
  std::size_t quorum_lacks(FragmentId p) const;
  Promised promised() const;
};

}  // namespace diloco::syncer_core
