// Sends contributions to the syncer. It answers each request (PULL) with the fragment's staged copy, or with its anchor if the syncer needs
// weights, and handles refusals (VERDICT). It owns the tags of the transfers and the count of contributions, and calls no component.
#pragma once

#include <cstdint>

#include "diloco/core/learner/component.h"

namespace diloco::learner_core {

class LearnerUploads : LearnerComponent {
 public:
  explicit LearnerUploads(const LearnerComponent& base) : LearnerComponent(base) {}

  // Records the request, and answers it at once if a copy is staged.
  void on_pull(ShardLink& link, const Header& header, const Pull& pull);
  // Discards the refused contribution. If the verdict says so, all fragments return to the global weights at the next boundary.
  void on_verdict(const Verdict& verdict);
  // Queues the fragment's staged copy for upload. It does nothing unless both a request and a copy are there.
  void answer(FragmentId p);
  // Queues the fragment's anchor. No version is adopted for the fragment until the anchor has been sent.
  void send_anchor(FragmentId p);
  // Sends as many queued chunks as the syncer's flow control allows.
  void pump(ShardLink& link);
  std::uint64_t contributions_sent() const { return contributions_sent_; }

 private:
  std::uint64_t next_tag_ = 1, contributions_sent_ = 0;
  std::uint64_t dropped_to_ = 0;  // tokens at the last verdict that put the learner back on the global weights
};

}  // namespace diloco::learner_core
