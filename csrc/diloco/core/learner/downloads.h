// The way down: makes the versions that arrive ready for adoption. It owns no state, and calls Connections when the syncer breaks the
// protocol.
#pragma once

#include <string>

#include "diloco/core/learner/connections.h"

namespace diloco::learner_core {

class Downloads : Component {
 public:
  Downloads(const Component& base, Connections& connections) : Component(base), connections_(connections) {}

  void on_begin(ShardLink& link, const Header& header, const Begin& begin);
  void on_transfer(ShardLink& link, Reassembly::Outcome outcome);

 private:
  std::string unfit(const Begin& begin) const;
  bool has_other_weights(const Begin& begin) const;

  Connections& connections_;
};

}  // namespace diloco::learner_core
