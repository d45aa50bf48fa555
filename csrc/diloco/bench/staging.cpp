#include <memory>

#include "diloco/bench/matrices.h"
#include "diloco/bench/workload.h"
#include "diloco/learner/mover.h"

namespace diloco::bench {
namespace {

// A model in plain memory.
class Model : public ParameterStore {
 public:
  Model(std::uint64_t elements, std::uint64_t tensor)
      : values_(Buffer::make(elements * sizeof(float))), layout_(matrices(elements, tensor)), tensor_(tensor) {
    for (std::uint64_t i = 0; i < elements; ++i) values_->f32()[i] = 1.0f + static_cast<float>(i % 1000) * 1e-6f;
  }
  const Layout& layout() const override { return layout_; }
  void read(const TensorRows& slice, float* out) override {
    const float* values = dense(slice.tensor) + first(slice);
    // Not the same: there is something to send.
    for (std::uint64_t i = 0; i < numel(slice); ++i) out[i] = values[i] + 1e-3f;
  }
  float* dense(std::uint32_t tensor) override { return values_->f32() + tensor * tensor_; }
  bool diff(const TensorRows&, const float*, Codec, const Loss&, std::byte*) override { return false; }
  void adopt(const TensorRows&, const NewValues&, float*) override {}

 private:
  BufferPtr values_;
  Layout layout_;
  const std::uint64_t tensor_;  // elements
};

struct Stager {
  Stager(std::uint64_t elements, std::uint64_t tensor, const Parallel& parallel)
      : mover(std::make_shared<Model>(elements, tensor), parallel) {
    Settings settings;
    settings.num_fragments = 1;
    const Layout& layout = mover.store().layout();
    const Plan plan = make_plan(layout, settings.fragmenter, 1);
    const PayloadLayout payload = payload_layout(layout, plan, 0, PayloadKind::kContribution, settings);
    mover.append_pieces(layout, payload, &pieces);
    image.bytes = Buffer::make(payload.bytes);
    chunk_bytes = settings.chunk_bytes;
  }
  std::uint64_t run() {
    const StageInto into{pieces, {image.bytes->data(), image.bytes->size()}, {}, &image, chunk_bytes};
    return mover.stage({&into, 1});
  }

  Mover mover;
  std::vector<Piece> pieces;
  StagedImage image;
  std::uint64_t chunk_bytes = 0;
};

}  // namespace

std::vector<Workload> staging_workloads(std::uint64_t elements, std::uint64_t tensor, const Parallel& parallel) {
  const auto stager = std::make_shared<Stager>(elements, tensor, parallel);
  const std::uint64_t bytes = stager->run();
  return {{"stage", bytes, [stager] { stager->run(); }}};
}

}  // namespace diloco::bench
