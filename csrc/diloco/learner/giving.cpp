// What a learner gives of its state: its record at a snapshot's cut, and objects (core/object_desk.h).
#include <utility>

#include "diloco/codec/codec.h"
#include "diloco/learner/learner_impl.h"

namespace diloco {

// ---- `mutex` is held ----

void Learner::Impl::route(Cut& action) {
  if (!options.gives_state) return;
  cutting = Cutting{std::move(action), {}, adoptions.size()};
  if (options.island && options.island->rank.replica) return;  // another rank has the same numbers
  for (FragmentId p = 0; p < cutting->action.fragments.size(); ++p) {
    cutting->pieces.push_back(pieces_of(p, PayloadKind::kContribution));
  }
}

void Learner::Impl::route(ObjectAsked& action) { send_chunks(desk.on_request(action.header, action.name)); }

void Learner::Impl::send_chunks(std::vector<OutFrame> chunks) {
  for (OutFrame& chunk : chunks) outbox.emplace_back(SendOn{Channel::kBulk, std::move(chunk)});
}

// ---- the training thread ----

void Learner::Impl::record_cut(std::size_t adopted) {
  if (!cutting || cutting->after_adoptions != adopted) return;
  const Cutting now = *std::exchange(cutting, std::nullopt);
  recorded = RecordedCut{now.action, {}};
  for (FragmentId p = 0; p < now.pieces.size(); ++p) {
    for (std::size_t i = 0; i < at(now.pieces[p]).size(); ++i) {
      const Piece& piece = at(now.pieces[p])[i];
      const auto room = [&](std::uint64_t step) {
        recorded->tensors.push_back({piece.tensor, p, step, Buffer::make(piece.numel * sizeof(float)), piece.rows});
        return recorded->tensors.back().values->f32();
      };
      mover.copy_displacement(piece.slice(), room(0));
      for (const Cut::Sent& sent : now.action.fragments[p].sent) {
        decode(piece.codec, sent.payload->data() + piece.byte_offset, piece.numel, room(sent.step));
      }
    }
  }
}

std::optional<RecordedCut> Learner::take_cut() { return std::exchange(impl_->recorded, std::nullopt); }

bool Learner::snapshot_goes_on(std::uint32_t colour) const {
  const std::lock_guard lock(impl_->mutex);
  const auto [heard, when] = impl_->colour_heard;
  return colour > heard || (colour == heard && impl_->clock.now() < when + impl_->settings().heartbeat_timeout_s);
}

std::vector<WantedObject> Learner::wanted_objects() const {
  const std::lock_guard lock(impl_->mutex);
  return impl_->desk.wanted();
}

void Learner::give_object(std::uint64_t ticket, ConstBufferPtr object) {
  const std::lock_guard lock(impl_->mutex);
  impl_->send_chunks(impl_->desk.give(ticket, std::move(object)));
  impl_->wake_if_needed();
}

void Learner::decline_object(std::uint64_t ticket, const std::string& why) {
  const std::lock_guard lock(impl_->mutex);
  impl_->send_chunks(impl_->desk.decline(ticket, why));
  impl_->wake_if_needed();
}

std::uint64_t Learner::largest_fragment() const {
  const std::lock_guard lock(impl_->mutex);
  std::uint64_t numel = 0;
  if (const Plan* plan = impl_->plan()) {
    for (const Fragment& fragment : plan->fragments) numel = std::max(numel, fragment.numel);
  }
  return numel;
}

}  // namespace diloco
