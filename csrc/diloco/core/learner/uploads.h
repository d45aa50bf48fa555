// The way up: answers the syncer's PULLs with staged copies and anchors, and takes its verdicts on them. It owns the numbering and the
// count of contributions, and calls no component.
#pragma once

#include <cstdint>

#include "diloco/core/learner/component.h"

namespace diloco::learner_core {

class Uploads : Component {
 public:
  explicit Uploads(const Component& base) : Component(base) {}

  void on_pull(ShardLink& link, const Header& header, const Pull& pull);
  void on_verdict(const Verdict& verdict);
  void answer(FragmentId p);
  void send_anchor(FragmentId p);
  void pump(ShardLink& link);
  std::uint64_t contributions_sent() const { return contributions_sent_; }

 private:
  std::uint64_t next_tag_ = 1, contributions_sent_ = 0;
  std::uint64_t dropped_to_ = 0;  // tokens at the last verdict that put the learner back on the global weights
};

}  // namespace diloco::learner_core
