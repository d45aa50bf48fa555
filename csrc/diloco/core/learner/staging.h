// Decides which fragments are copied at a boundary, and owns the buffers for the copies. It calls Uploads.
#pragma once

#include <cstdint>
#include <vector>

#include "diloco/core/learner/uploads.h"

namespace diloco::learner_core {

class Staging : Component {
 public:
  Staging(const Component& base, Uploads& uploads) : Component(base), uploads_(uploads) {}

  void on_arm(const ShardLink& link, const Arm& arm);
  bool stages_on_schedule(FragmentId p) const;
  bool stages_ahead(FragmentId p) const;
  bool wants_staging(FragmentId p) const;
  void stage(FragmentId p) { stage(p, fragments_[p].narrow); }
  void stage(FragmentId p, bool narrow);
  void on_copies_done();
  std::uint64_t feedback_bytes(FragmentId p) const;
  std::uint64_t image_bytes() const;
  std::uint64_t residual_bytes() const;
  std::uint64_t copies_staged() const { return copies_staged_; }
  void forget_poison() { poisoned_ = false; }  // the global weights have been taken again

 private:
  struct Pool {
    std::vector<StagedImagePtr> images;
    std::vector<BufferPtr> residuals;  // error feedback
  };
  StagedImagePtr staging_image(FragmentId p, bool narrow);
  void release_idle(FragmentId but);
  static BufferPtr idle_buffer(std::vector<BufferPtr>& pool, std::uint64_t bytes);
  void say_poisoned(FragmentId p, bool finite);

  Uploads& uploads_;
  std::vector<Pool> pools_;  // by fragment
  std::uint64_t copies_staged_ = 0;
  bool poisoned_ = false;  // a copy was not finite
};

}  // namespace diloco::learner_core
