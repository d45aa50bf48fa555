// Receives new versions of fragments from the syncer, validates them, and leaves each in its fragment's `ready` for Adoptions. It owns no
// state, and calls Connections when the syncer breaks the protocol.
#pragma once

#include <string>

#include "diloco/core/learner/connections.h"

namespace diloco::learner_core {

class Downloads : LearnerComponent {
 public:
  Downloads(const LearnerComponent& base, Connections& connections) : LearnerComponent(base), connections_(connections) {}

  // Handles the message that announces a version, before its chunks.
  void on_begin(ShardLink& link, const Header& header, const Begin& begin);
  // Handles what a chunk or an announcement has led to: an error, a complete version, or neither.
  void on_transfer(ShardLink& link, Reassembly::Outcome outcome);

 private:
  std::string why_not_adoptable(const Begin& begin) const;
  bool has_other_weights(const Begin& begin) const;

  Connections& connections_;
};

}  // namespace diloco::learner_core
