#include "diloco/core/learner/uploads.h"

#include <fmt/format.h>

#include <utility>

namespace diloco::learner_core {

void LearnerUploads::on_pull(ShardLink& link, const Header& header, const Pull& pull) {
  LearnerFragment& fragment = fragments_[pull.fragment];
  link.bulk.grant(header.offset);
  if (pull.kind == PayloadKind::kAnchor) {
    fragment.anchor_wanted = true;
    if (!fragment.adopting && !fragment.ordered) send_anchor(pull.fragment);
    return pump(link);
  }
  // Forget the sent copies that can no longer be merged, because the syncer does not hold them and they are not on their way. If this
  // request is a repeat, the copy that answered it may still be on its way.
  fragment.ledger.forget_copies([&](const SentImage& image) {
    const bool earlier = image.session != link.session || image.round < pull.round;
    return image.gone && (pull.held_to == 0 ? earlier : image.staged.to < pull.held_to);
  });
  if (pull.held_to == 0) fragments_.discard(fragment.ledger.shrink_limbo(DiscardReason::kOverwritten));
  fragment.pull = pull;
  fragment.coarseness = pull.coarseness;
  answer(pull.fragment);
  fragments_.miss_if_in_limbo(pull.fragment);
}

void LearnerUploads::on_verdict(const Verdict& verdict) {
  LearnerFragment& fragment = fragments_[verdict.fragment];
  fragments_.discard(fragment.ledger.refuse_copy(verdict.from, verdict.to, verdict.reason));
  if (!verdict.readopt) return;
  // Every shard refuses its own fragments of one bad update. Only the first refusal resets the learner, whose later work is sound.
  if (verdict.reason == DiscardReason::kRefused && verdict.to <= dropped_to_) return;
  dropped_to_ = tokens();
  // A NaN in one fragment reaches all others through the forward pass, so all of them are reset.
  for (auto& other : fragments_) other.readopt = verdict.reason;
  log(LogLevel::kError, "contribution-refused",
      fmt::format("the syncer refused fragment {} of this learner: {}; the global weights are "
                  "taken again at the next step, with fresh optimizer state",
                  verdict.fragment, verdict.text));
}

void LearnerUploads::answer(FragmentId p) {
  LearnerFragment& fragment = fragments_[p];
  ShardLink& link = links_.of(p);
  if (!fragment.pull || !fragment.staged || !link.up() || fragment.adopting || fragment.readopt == DiscardReason::kCarryLimit) return;
  const Staged staged = *std::exchange(fragment.staged, std::nullopt);
  Begin begin = contribution_for(*fragment.pull, staged.base, staged.steps);
  begin.from = staged.from;
  begin.to = staged.to;
  if (island()) begin.step = fragment.ledger.from_steps() + staged.steps;
  begin.clock = staged.clock;
  if (settings().mode == Mode::kLockstep) fragment.expecting = fragment.pull->clock;  // This holds for a late round too.
  fragment.pull.reset();

  const std::uint64_t tag = next_tag_++;
  fragment.ledger.add_copy({staged, fragment.ledger.from_steps() + staged.steps, tag, link.session, begin.round, false});
  if (const auto replaced = link.bulk.queue_contribution(begin, *staged.image, tag)) {
    fragment.ledger.forget_copies([&](const SentImage& image) { return image.tag == *replaced; });
  }
  ++contributions_sent_;
  pump(link);
}

void LearnerUploads::send_anchor(FragmentId p) {
  LearnerFragment& fragment = fragments_[p];
  fragment.anchor_wanted = false;
  fragment.anchor_sending = true;
  links_.of(p).bulk.queue_anchor(p, fragment.adopted, clock(), model_.payload(p, PayloadKind::kAnchor).bytes, options().read_anchor,
                                 fragment.merged_table, fragment.digest);
}

void LearnerUploads::pump(ShardLink& link) {
  if (!link.up()) return;
  auto batch = link.bulk.take(links_.addressed(link), settings().chunk_bytes);
  for (auto& frame : batch.frames) {
    const Channel lane = bulk_channel(frame.header.lane);
    emit(SendOn{lane, std::move(frame), link.shard});
  }
  for (const auto& [tag, end] : batch.finished) {
    if (tag & kAnchorTag) {
      fragments_[static_cast<FragmentId>(tag)].anchor_sending = false;  // Adoptions may change the anchor again.
      continue;
    }
    for (auto& fragment : fragments_) fragment.ledger.copy_has_left(tag);
  }
}

}  // namespace diloco::learner_core
