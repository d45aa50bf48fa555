#include "diloco/learner/host_passes.h"

#include <atomic>

#include "diloco/codec/codec.h"

namespace diloco {

bool HostPasses::encode(const StageInto& into, const Load& load, std::size_t slab) {
  slabs_.download(slab, load.elements);
  slabs_.await_transfer(slab);
  const float* values = slabs_.host(slab);
  const std::vector<Load::Part> runs = load.runs();
  std::atomic<bool> finite = true;
  parallel_(runs.size(), [&](std::size_t i) {
    const Load::Part& run = runs[i];
    const Piece& piece = run.item.piece;
    const Loss loss = loss_of(into, piece, run.first);
    const kernels::Values difference{run.anchor(), values + run.offset, loss.residual, loss.left, piece.precision, loss.coarseness};
    std::byte* out = &into.out[Covering(piece, run.first, run.count).byte_offset];
    if (!encode_checked(piece.codec, difference, loss.at, run.count, loss.seed, out)) finite = false;
  });
  return finite;
}

void HostPasses::correct(const AdoptFragment& action, const Load& load, std::size_t slab) {
  slabs_.await_transfer(slab);
  run_pass(write_correction, action, load, slabs_.host(slab));
  slabs_.upload(slab, load.elements);
}

void HostPasses::adopt(const AdoptFragment& action, const Load& load, std::size_t slab) {
  if (action.formula != AdoptFormula::kOverwrite) slabs_.download(slab, load.elements);
  slabs_.await_transfer(slab);
  run_pass(adopt_run, action, load, slabs_.host(slab));
  slabs_.upload(slab, load.elements);
}

void HostPasses::advance_anchors(const AdoptFragment& action, const Load& load) const { run_pass(advance_anchor, action, load, nullptr); }

void HostPasses::run_pass(Pass pass, const AdoptFragment& action, const Load& load, float* values) const {
  const std::vector<Load::Part> runs = load.runs();
  parallel_(runs.size(), [&](std::size_t i) {
    const Load::Part& part = runs[i];
    AdoptRun run(action, part.item.piece, part.item.sent ? &*part.item.sent : nullptr, part.first, part.count);
    run.anchor = part.anchor();
    if (values != nullptr) run.local = values + part.offset;
    pass(action, run);
  });
}

}  // namespace diloco
