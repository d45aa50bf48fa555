// Buffers (fragment/buffers.h) pass through staging and adoption with the parameters, which keeps their anchors. The formulas for
// parameters could make a variance negative, so the store then replaces the local values by a rule of its own.
#include <algorithm>

#include "diloco/codec/codec.h"
#include "diloco/learner/mover.h"

namespace diloco {

void Mover::add_buffers(std::uint32_t first) {
  const std::vector<TensorSpec>& tensors = store_->layout().tensors;
  std::uint64_t largest = 0;
  bool added = false;
  for (std::uint32_t i = 0; i < tensors.size(); ++i) {
    if (!tensors[i].buffer) continue;
    largest = std::max(largest, tensors[i].numel());
    if (i < first) continue;
    buffers_[i].global.assign(anchor(i), anchor(i) + tensors[i].numel());
    added = true;
  }
  if (!added) return;
  zeros_ = allocate_anchors(largest);
  std::fill_n(zeros_, largest, 0.0F);
}

void Mover::adopt_buffer(const AdoptFragment& action, const Piece& image, const Piece* sent,
                         const ParameterStore::BufferAdoption& adoption) {
  HeldBuffer& held = buffers_.at(image.tensor);
  float* const global = held.global.data() + image.first;
  std::vector<float> since(global, global + image.numel);
  if (sent != nullptr) {
    decode(sent->codec, action.sent->data() + sent->byte_offset, image.numel, since.data());
    for (float& value : since) value = 0.0F - value;
  }
  AdoptRun whole(action, image, nullptr, 0, image.numel);
  whole.anchor = global;
  write_next(action, whole, global);
  const bool joins_trained_run = !held.adopted && action.version.n > 0;
  held.adopted = held.adopted || !action.version.none();
  adoption(global, action.formula == AdoptFormula::kRebase && !joins_trained_run ? since.data() : nullptr);
}

}  // namespace diloco
