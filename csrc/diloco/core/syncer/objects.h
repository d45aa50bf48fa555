// Resolves the name of an object (wire/objects.h) to the place of its bytes, and decides who may have it. It calls the Snapshots.
#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <string_view>

#include "diloco/core/syncer/snapshots.h"
#include "diloco/wire/objects.h"

namespace diloco::syncer_core {

struct ObjectPlace {
  enum class Kind : std::uint8_t { kMemory, kWeights, kLearner, kDisk };
  Kind kind = Kind::kMemory;
  ConstBufferPtr bytes = nullptr;  // of kMemory
  FragmentId fragment = 0;         // of kWeights
  SessionId holder = 0;            // of kLearner, with the next
  std::size_t part = 0;
  std::string name = {};  // by which the learner or the disk knows it
};

inline std::uint64_t element_bytes(const ObjectRequest& request) { return request.dtype == Dtype::kF32 ? 4 : 2; }

class Objects : Component {
 public:
  Objects(const Component& base, Snapshots& snapshots) : Component(base), snapshots_(snapshots) {}

  // Returns why the frame's sender may not make this request, or "".
  std::string refusal(const FrameEvent& frame, const ObjectRequest& request) const;
  // Throws NoObject.
  ObjectPlace find(PeerId peer, const ObjectRequest& request);

 private:
  ObjectPlace of_weights(std::uint64_t fragment, const ObjectRequest& request) const;
  ObjectPlace of_snapshot(PeerId peer, std::string_view name);
  ObjectPlace of_learner(std::string_view area, std::string_view name) const;
  std::string donors_for(Incarnation caller, bool with_starting);
  std::string unfit_donor(const Session& donor, const Session& recipient) const;

  Snapshots& snapshots_;
  std::set<Incarnation> stateless_;  // They wait for starting learners, so nobody may wait for them.
};

}  // namespace diloco::syncer_core
