#include "diloco/core/learner/staging.h"

#include <fmt/format.h>

#include <utility>

namespace diloco::learner_core {

void Staging::on_arm(const ShardLink& link, const Arm& arm) {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (links_.serves(link, p)) fragments_[p].armed = std::ranges::count(arm.fragments, p) > 0;
  }
}

bool Staging::stages_on_schedule(FragmentId p) const {
  return settings().mode == Mode::kLockstep && lockstep_stages_at(p, clock(), settings(), model_.plan()->cycle());
}

// A copy that is never requested is wasted work, so staging ahead stops when too many of them have gone unsent.
bool Staging::stages_ahead(FragmentId p) const {
  constexpr std::uint64_t kCopiesPerContribution = 2, kCopiesAtFirst = 8;
  return fragments_[p].armed && !context().finish_by() &&
         copies_staged_ < kCopiesPerContribution * uploads_.contributions_sent() + kCopiesAtFirst;
}

bool Staging::wants_staging(FragmentId p) const {
  const LearnerFragment& fragment = fragments_[p];
  const bool lockstep = settings().mode == Mode::kLockstep;
  const bool late = lockstep && fragment.pull && (fragment.pull->clock <= clock() || context().finish_by()) && !fragment.staged;
  // In lockstep, an island calls this several times at one boundary, and must stage only once.
  if (island() && lockstep && tokens() <= fragment.ledger.from()) return false;
  const bool scheduled = stages_on_schedule(p) && !(island() && fragment.staged_step == steps());
  const bool wanted = lockstep ? scheduled || late : stages_ahead(p) || fragment.pull;
  // A contribution that was sent and then overwritten locally must be merged or refused first. Otherwise the fragment would have two
  // unsettled token intervals.
  if (fragment.ledger.in_limbo()) return false;
  const std::uint64_t epoch = links_.of(p).epoch;
  if (!wanted || fragment.adopted.epoch != epoch || epoch == 0) return false;
  // A copy would be outdated by the adoption that is about to happen. An open request is answered all the same, because a slow learner
  // would otherwise be overwritten every time before it could contribute.
  const bool about_to_adopt = fragment.ready || fragment.pending;
  return !fragment.readopt && (lockstep || !about_to_adopt || fragment.pull);
}

void Staging::stage(FragmentId p, kernels::Coarseness coarseness) {
  LearnerFragment& fragment = fragments_[p];
  if (tokens() <= fragment.ledger.from() || !wants_staging(p)) return;
  pools_.resize(fragments_.size());
  StagedImagePtr out = staging_image(p);
  if (!out) return;
  out->coarseness = coarseness;
  const std::uint64_t feedback = feedback_bytes(p);
  const BufferPtr left = feedback > 0 ? idle_buffer(pools_[p].residuals, feedback) : nullptr;
  fragment.staging = Staged{out, left, fragment.ledger.from(), tokens(), steps() - fragment.ledger.from_steps(), clock(), fragment.adopted};
  ++copies_staged_;
  emit(Stage{p, out, left ? fragment.ledger.residual() : nullptr, left, rounding_seed(settings(), options().incarnation, p, steps())});
}

void Staging::on_copies_done() {
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    LearnerFragment& fragment = fragments_[p];
    if (!fragment.staging) continue;
    fragment.staged = *std::exchange(fragment.staging, std::nullopt);
    warn_if_not_finite(p, fragment.staged->image->finite);
    uploads_.answer(p);
  }
}

std::uint64_t Staging::feedback_bytes(FragmentId p) const {
  if (!settings().error_feedback) return 0;
  const PayloadLayout& payload = model_.payload(p, PayloadKind::kContribution);
  const bool lossless =
      std::all_of(payload.segments.begin(), payload.segments.end(), [](const Segment& segment) { return segment.codec == Codec::kF32; });
  return lossless ? 0 : payload.numel * sizeof(float);
}

std::uint64_t Staging::image_bytes() const {
  std::uint64_t bytes = 0;
  for (const Pool& pool : pools_) {
    for (const auto& one : pool.images) bytes += one->bytes->size();
  }
  return bytes;
}

std::uint64_t Staging::residual_bytes() const {
  std::uint64_t bytes = 0;
  for (const Pool& pool : pools_) {
    for (const auto& one : pool.residuals) bytes += one->size();
  }
  return bytes;
}

// Returns a buffer for a new copy, or null if staging_bytes leaves no room. It reuses a buffer that nobody else holds. An armed fragment
// needs two, and more only while sent copies are kept.
StagedImagePtr Staging::staging_image(FragmentId p) {
  const std::uint64_t bytes = model_.payload(p, PayloadKind::kContribution).bytes;
  const std::uint64_t needed = bytes + feedback_bytes(p);
  const StagedImagePtr current = fragments_[p].staged ? fragments_[p].staged->image : nullptr;
  for (const auto& image : pools_[p].images) {
    // The current copy must stay intact until the new one is complete.
    if (image != current && idle(image)) return image;
  }
  const auto fits = [&] { return options().staging_bytes == 0 || image_bytes() + residual_bytes() + needed <= options().staging_bytes; };
  if (!fits()) release_idle(p);
  if (!fits()) return nullptr;  // it is staged at a later boundary
  return pools_[p].images.emplace_back(make_staged_image(bytes));
}

// Frees the idle buffers of all other fragments that are neither armed nor requested.
void Staging::release_idle(FragmentId but) {
  for (FragmentId p = 0; p < pools_.size(); ++p) {
    if (p == but || fragments_[p].armed || fragments_[p].pull) continue;
    fragments_[p].staged.reset();
    std::erase_if(pools_[p].images, idle);
    std::erase_if(pools_[p].residuals, [](const BufferPtr& buffer) { return buffer.use_count() == 1; });
  }
}

BufferPtr Staging::idle_buffer(std::vector<BufferPtr>& pool, std::uint64_t bytes) {
  for (const auto& buffer : pool) {
    if (buffer.use_count() == 1) return buffer;
  }
  return pool.emplace_back(Buffer::make(bytes));
}

// Warns at the step at which a non-finite update first shows. The syncer may receive and refuse it much later.
void Staging::warn_if_not_finite(FragmentId p, bool finite) {
  if (finite || poisoned_) return;
  poisoned_ = true;  // until the global weights have been taken again
  log(LogLevel::kWarning, "update-not-finite",
      fmt::format("after step {} the update of fragment {} is not finite: the syncer will refuse it, and then the global weights "
                  "are taken again, with fresh optimizer state. Look at the loss and the learning rate",
                  steps(), p));
}

}  // namespace diloco::learner_core
