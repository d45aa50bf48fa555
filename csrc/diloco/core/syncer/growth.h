// Tensors that learners add to the model while they train: a new head, thawed layers. The run takes them once two learners that are here
// have added the same ones (or the only one there is): they get fragments behind those there are, and whoever has them takes part in these.
// A learner that has not added them, or others, goes on in the fragments it knows. One shard, learners of one process. It owns no state,
// and calls PayloadMemory.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "diloco/core/syncer/payload_memory.h"

namespace diloco::syncer_core {

class Growth : Component {
 public:
  struct Fit {
    std::size_t tensors = 0;         // the run's first ones, that the model has
    std::uint32_t fragments = 0;     // and the fragments they make up
    std::vector<TensorSpec> beyond;  // what it has added next
    std::string difference;          // not empty: it is another model
  };

  Growth(const Component& base, PayloadMemory& memory) : Component(base), memory_(memory) {}

  Fit fit(const Hello& hello) const;
  bool fits_but_for_buffers(Hello hello) const;
  std::uint32_t known_fragments(const Hello& hello, const Fit& fit) const;
  void say_fit(const std::string& learner, const Fit& fit);
  bool grow_if_agreed(SessionId greeted);

 private:
  bool alone(const Session& session) const;
  bool grow(const std::vector<TensorSpec>& tensors);

  PayloadMemory& memory_;
};

}  // namespace diloco::syncer_core
