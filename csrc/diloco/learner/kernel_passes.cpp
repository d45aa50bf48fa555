#include "diloco/learner/kernel_passes.h"

#include <algorithm>
#include <cstring>
#include <stdexcept>

#include "diloco/codec/quantiser.h"
#include "diloco/kernels/cuda/passes.h"

namespace diloco {
namespace {

namespace cuda = kernels::cuda;

std::byte* as_payload(float* slab) { return reinterpret_cast<std::byte*>(slab); }

cuda::Adopt kernel_formula(AdoptFormula formula) {
  if (formula == AdoptFormula::kRebase) return cuda::Adopt::kRebase;
  return formula == AdoptFormula::kBlend ? cuda::Adopt::kBlend : cuda::Adopt::kOverwrite;
}

// Collects encoded parts in the pinned half of a slab, for one transfer.
class EncodedUpload {
 public:
  EncodedUpload(DeviceSlabs& slabs, std::size_t slab) : slabs_(slabs), slab_(slab) { slabs.await_transfer(slab); }

  cuda::EncodedIn add(const Buffer& payload, const Piece& piece, const Load::Part& part) {
    const Covering covering(piece, part.first, part.count);
    kernels::stream(payload.data() + covering.byte_offset, covering.bytes, slabs_.host(slab_) + used_);
    const cuda::In bytes{as_payload(slabs_.device(slab_) + used_), piece.codec == Codec::kBf16};
    used_ += slab_room(covering.bytes);
    if (by_element(piece.codec)) return {bytes};
    return {bytes, true, quantiser_of(piece.codec).value(), static_cast<std::uint32_t>(piece.lead), covering.numel};
  }
  void send() {
    if (used_ > 0) slabs_.upload(slab_, used_);
  }

 private:
  DeviceSlabs& slabs_;
  const std::size_t slab_;
  std::uint64_t used_ = 0;
};

}  // namespace

KernelPasses::KernelPasses(DeviceSlabs& slabs, const HostPasses& host)
    : slabs_(slabs), host_(host), anchors_(slabs.count() - kScratchSlabs), payload_(anchors_ + 1), second_(anchors_ + 2) {}

std::string KernelPasses::try_kernels() {
  float *const in = slabs_.device(payload_), *const out = in + kLoadAlignment;
  const cuda::DiffRow plain{1, in, cuda::in_f32(in), cuda::out_f32(out)};
  const cuda::QuantiseRow quantised{1, in, {}, nullptr, nullptr, as_payload(out)};
  const cuda::AdoptEncodedRow adopted{1, nullptr, out, {cuda::in_f32(in)}, {}};
  try {
    slabs_.launch(payload_, [&](cuda::Launcher& launcher) {
      cuda::fragment_diff(launcher, {&plain, 1});
      cuda::quantise(launcher, {&quantised, 1});
      cuda::adopt_encoded(launcher, {&adopted, 1}, {});
    });
  } catch (const std::runtime_error& error) {
    return error.what();
  }
  return {};
}

void KernelPasses::upload_anchors(const Load& load) {
  for (const Load::Part& part : load.parts) slabs_.upload_from({part.anchor(), part.count}, anchors_, part.offset);
}

bool KernelPasses::encode(const StageInto& into, const Load& load, std::size_t slab) {
  std::vector<cuda::DiffRow> plain;
  std::vector<cuda::QuantiseRow> quantised;
  std::uint64_t used = 0;
  for (const Load::Part& part : load.parts) {
    const Piece& piece = part.item.piece;
    const float* anchor = slabs_.device(anchors_) + part.offset;
    const cuda::In local = cuda::in_f32(slabs_.device(slab) + part.offset);
    std::byte* out = as_payload(slabs_.device(payload_) + used);
    if (!by_element(piece.codec)) {
      const kernels::Quantiser kind = quantiser_of(piece.codec).value();
      quantised.push_back({part.count, anchor, local, nullptr, nullptr, out, kind, piece.precision, into.loss.coarseness});
    } else {
      const std::uint64_t index = loss_of(into, piece, part.first).at;
      plain.push_back({part.count, anchor, local, {out, piece.codec == Codec::kBf16}, into.loss.seed, index, piece.precision});
    }
    used += slab_room(codec_bytes(piece.codec, part.count));
  }

  slabs_.await_transfer(second_);
  *slabs_.host(second_) = 0.0f;
  slabs_.upload(second_, 1);
  upload_anchors(load);
  slabs_.launch(slab, [&](cuda::Launcher& launcher) {
    auto* not_finite = reinterpret_cast<std::uint32_t*>(slabs_.device(second_));
    cuda::fragment_diff(launcher, plain, not_finite);
    cuda::quantise(launcher, quantised, not_finite);
  });
  slabs_.download(payload_, used);
  slabs_.download(second_, 1);
  slabs_.await_transfer(second_);

  const float* encoded = slabs_.host(payload_);
  for (const Load::Part& part : load.parts) {
    const Covering covering(part.item.piece, part.first, part.count);
    std::memcpy(&into.out[covering.byte_offset], encoded, covering.bytes);
    encoded += slab_room(covering.bytes);
  }
  return std::bit_cast<std::uint32_t>(*slabs_.host(second_)) == 0;
}

void KernelPasses::correct(const AdoptFragment& action, const Load& load, std::size_t slab) { run_adoption(action, load, slab, true); }

void KernelPasses::adopt(const AdoptFragment& action, const Load& load, std::size_t slab) {
  run_adoption(action, load, slab, false);
  host_.advance_anchors(action, load);
}

void KernelPasses::run_adoption(const AdoptFragment& action, const Load& load, std::size_t slab, bool correction) {
  const cuda::AdoptRule rule{kernel_formula(action.formula), action.blend_alpha, action.change, correction};
  const auto needs_anchor = [&](const Load::Part& part) { return rule.needs_anchor(part.item.piece.precision); };
  const bool with_anchors = std::ranges::any_of(load.parts, needs_anchor) || !action.image || action.half;
  if (with_anchors) upload_anchors(load);
  EncodedUpload next(slabs_, payload_), sent(slabs_, second_);
  std::vector<cuda::AdoptEncodedRow> rows;
  for (const Load::Part& part : load.parts) {
    cuda::AdoptEncodedRow& row = rows.emplace_back();
    row.numel = part.count;
    row.rounds = action.rounds() && part.item.piece.halved;
    row.precision = part.item.piece.precision;
    row.values = slabs_.device(slab) + part.offset;
    if (with_anchors) row.anchor = slabs_.device(anchors_) + part.offset;
    row.next = action.image ? next.add(*action.image, part.item.piece, part) : cuda::EncodedIn{cuda::in_f32(row.anchor)};
    if (part.item.sent && action.formula == AdoptFormula::kRebase) row.sent = sent.add(*action.sent, *part.item.sent, part);
  }
  next.send();
  sent.send();
  if (with_anchors) slabs_.await_transfer(anchors_);
  slabs_.launch(slab, [&](cuda::Launcher& launcher) { cuda::adopt_encoded(launcher, rows, rule); });
}

}  // namespace diloco
