// Decides which fragments are staged at a step boundary, and owns the buffers for them. To stage a fragment is to compute its
// pseudo-gradient and encode it into a copy that can be sent while training goes on. The shell does that work on a Stage action. This class
// calls LearnerUploads.
#pragma once

#include <cstdint>
#include <vector>

#include "diloco/core/learner/uploads.h"

namespace diloco::learner_core {

class Staging : LearnerComponent {
 public:
  Staging(const LearnerComponent& base, LearnerUploads& uploads) : LearnerComponent(base), uploads_(uploads) {}

  // Takes the syncer's list of armed fragments. It expects to request these soon, so they are staged at every boundary until it does.
  void on_arm(const ShardLink& link, const Arm& arm);
  // Whether the lockstep schedule stages this fragment at the present clock.
  bool stages_on_schedule(FragmentId p) const;
  // Whether the fragment is staged before the syncer has requested it.
  bool stages_ahead(FragmentId p) const;
  // Whether the fragment should be staged now, and nothing prevents that.
  bool wants_staging(FragmentId p) const;
  // Emits a Stage action if the fragment wants staging, has unmerged tokens, and fits into staging_bytes.
  void stage(FragmentId p) { stage(p, fragments_[p].coarseness); }
  void stage(FragmentId p, kernels::Coarseness coarseness);
  // The shell has finished all Stage actions. Sends each copy that the syncer is waiting for.
  void on_copies_done();
  // The size of the fragment's error-feedback residual, or 0 if it keeps none.
  std::uint64_t feedback_bytes(FragmentId p) const;
  std::uint64_t image_bytes() const;
  std::uint64_t residual_bytes() const;
  std::uint64_t copies_staged() const { return copies_staged_; }
  void forget_poison() { poisoned_ = false; }  // Call it when the global weights have replaced non-finite ones.

 private:
  struct Pool {
    std::vector<StagedImagePtr> images;
    std::vector<BufferPtr> residuals;  // error feedback
  };
  StagedImagePtr staging_image(FragmentId p);
  void release_idle(FragmentId but);
  static BufferPtr idle_buffer(std::vector<BufferPtr>& pool, std::uint64_t bytes);
  void warn_if_not_finite(FragmentId p, bool finite);

  LearnerUploads& uploads_;
  std::vector<Pool> pools_;  // by fragment
  std::uint64_t copies_staged_ = 0;
  bool poisoned_ = false;  // The warning about a non-finite copy has been given.
};

}  // namespace diloco::learner_core
