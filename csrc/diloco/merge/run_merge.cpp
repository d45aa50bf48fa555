#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <limits>
#include <memory>
#include <numeric>
#include <optional>
#include <span>

#include "diloco/base/errors.h"
#include "diloco/codec/codec.h"
#include "diloco/kernels/kernels.h"
#include "diloco/merge/host_merge.h"
#include "diloco/merge/iso.h"
#include "diloco/merge/members.h"
#include "diloco/merge/merge.h"
#include "diloco/merge/next_state.h"
#include "diloco/merge/segment_merge.h"

namespace diloco {
namespace {

using kernels::kBlock;
using Part = NextState::Part;

constexpr std::uint64_t kNormBlocks = 32;  // of a part whose norm a thread takes at a time

// Elements one thread does at a time: enough parts for all threads, each as long as that allows, because two threads that
// take turns on short ones cost memory a tenth of its speed. A tensor of no more is done as a whole, both passes of RDA.
std::uint64_t part_size(const MergeJob& job) {
  constexpr std::uint64_t kParts = 16, kLeast = 16, kMost = 64;  // of a fragment; blocks of a part
  return std::clamp(job.in.numel / kParts / kBlock, kLeast, kMost) * kBlock;
}

void expect(bool ok, const char* what, std::uint64_t expected, std::uint64_t got) {
  if (!ok) throw ConfigError(fmt::format("merge: {}: expected {}, got {}", what, expected, got));
}

void expect_equal(const char* what, std::uint64_t expected, std::uint64_t got) { expect(got == expected, what, expected, got); }

void check_job(const MergeJob& job) {
  const std::size_t segments = job.in.segments.size();
  const std::uint64_t bytes = job.in.numel * sizeof(float);
  if (!job.previous || !job.previous->theta) throw ConfigError("merge: the fragment has no previous state");
  expect_equal("segments of the image", segments, job.out.segments.size());
  expect_equal("length of use_rda", segments, job.use_rda.size());
  expect_equal("bytes of theta", bytes, job.previous->theta->size());
  for (std::size_t i = 0; i < segments; ++i) {
    expect_equal("elements of an image segment", job.in.segments[i].numel, job.out.segments[i].numel);
  }
  for (const IsoPlan::Tensor& tensor : job.iso.tensors) {
    const std::uint64_t numel = job.in.segments.at(tensor.segment).numel;
    expect_equal("elements of the matrices of a tensor", numel, tensor.stack.numel());
  }
  if (!(job.share > 0.0 && job.share <= 1.0)) throw ConfigError(fmt::format("merge: expected a share in (0, 1], got {}", job.share));
  for (const MergeMember& member : job.members) {
    const std::size_t size = member.payload ? member.payload->size() : 0;
    const std::uint64_t needed = member.parted ? member.parted->bytes() : job.layout_of(member).bytes;
    expect(size >= needed, "bytes of a payload", needed, size);
    expect((member.norms.empty() && !member.parted) || member.norms.size() == segments, "norms of a payload", segments, member.norms.size());
    if (member.base_image) {
      expect(member.base_image->size() >= job.out.bytes, "bytes of a base image", job.out.bytes, member.base_image->size());
    }
  }
  if (job.shadow) {
    expect_equal("bytes of the shadow", job.out.bytes, job.shadow->size());
    expect_equal("segments of the change", segments, job.change.segments.size());
    for (std::size_t i = 0; i < segments; ++i) {
      expect_equal("elements of a segment of the change", job.in.segments[i].numel, job.change.segments[i].numel);
      if (job.out.segments[i].codec != Codec::kF32) throw ConfigError("merge: with a shadow the image must be f32");
    }
  }
  const std::uint64_t state = outer_state_floats(job.outer) * bytes;
  const std::size_t got = job.previous->outer_state ? job.previous->outer_state->size() : 0;
  expect(state == 0 || got == state, "bytes of outer state", state, got);
}

std::size_t largest_member(const MergeJob& job) {
  std::size_t largest = 0;
  double most = -1.0;
  for (std::size_t i = 0; i < job.members.size(); ++i) {
    const MergeMember& member = job.members[i];
    if (!has_weight(member)) continue;
    const double norm = total_norm(member.norms.empty() ? screen(job.layout_of(member), member.payload->data()).norms : member.norms);
    if (norm > most) {
      most = norm;
      largest = i;
    }
  }
  return largest;
}

// The members' parts of one tensor.
using Tensor = std::vector<SegmentMember>;

std::vector<Part> parts_of(const MergeJob& job, std::size_t index) {
  std::vector<Part> parts;
  const std::uint64_t numel = job.in.segments[index].numel;
  const std::uint64_t size = part_size(job);
  for (std::uint64_t begin = 0; begin < numel; begin += size) parts.push_back({index, begin, std::min(begin + size, numel)});
  return parts;
}

// Those with a base image take their displacement against the previous theta instead (Decoupled DiLoCo, App. D.2):
// payload + (theta - image), in f32. `room`: one array for each, of the tensor's size.
void shift(const MergeJob& job, std::size_t index, const Parallel& parallel, std::vector<std::vector<float>>& room,
           Tensor* members) {
  const Segment& segment = job.in.segments[index];
  const Segment& image = job.out.segments[index];
  std::size_t weighted = 0;
  for (std::size_t m = 0; m < job.members.size(); ++m) {
    if (!has_weight(job.members[m])) continue;
    SegmentMember& member = (*members)[weighted++];
    if (!job.members[m].base_image) continue;
    room[m].resize(segment.numel);
    std::vector<double> squares((segment.numel + kBlock - 1) / kBlock);
    parallel(squares.size(), [&, m](std::size_t block) {
      const std::uint64_t begin = block * kBlock, count = std::min(kBlock, segment.numel - begin);
      const auto* theta = reinterpret_cast<const std::byte*>(job.previous->theta->f32() + segment.element_offset);
      const std::byte* base = job.members[m].base_image->data() + image.byte_offset;
      Terms terms;
      terms.add(member, 1.0f);
      terms.add({Codec::kF32, theta, 0.0, 0.0}, 1.0f);
      terms.add({image.codec, base, 0.0, 0.0}, -1.0f);
      terms.sum(begin, count, room[m].data() + begin);
      squares[block] = kernels::norm_squared_f32(room[m].data() + begin, count);
    });
    member.codec = Codec::kF32;
    member.parted = nullptr;
    member.payload = reinterpret_cast<const std::byte*>(room[m].data());
    member.norm = std::sqrt(std::accumulate(squares.begin(), squares.end(), 0.0));
  }
}

// What the cores do side by side: body(0) ... body(count - 1).
struct Stage {
  std::size_t count = 0;
  std::function<void(std::size_t)> body;
};

// RDA of one tensor, in stages of which each needs the one before.
class Rda {
 public:
  Rda(NextState& next, const MergeJob& job, std::size_t index, Tensor& members)
      : next_(next), segment_(job.in.segments[index]), index_(index), members_(members), parts_(parts_of(job, index)) {
    for (SegmentMember& member : members_) {
      if (member.norm == kUnknownNorm) unknown_.push_back(&member);
    }
  }

  // Norms that no screen has taken.
  Stage norms() {
    if (unknown_.empty()) return {};
    const std::size_t blocks = (segment_.numel + kBlock - 1) / kBlock, parts = (blocks + kNormBlocks - 1) / kNormBlocks;
    squares_.resize(unknown_.size() * blocks);
    return {parts * unknown_.size(), [this, blocks](std::size_t i) {
              const std::size_t m = i % unknown_.size(), block = i / unknown_.size() * kNormBlocks;
              const std::uint64_t begin = block * kBlock, count = std::min(kNormBlocks * kBlock, segment_.numel - begin);
              block_squares(unknown_[m]->codec, unknown_[m]->payload + codec_bytes(unknown_[m]->codec, begin), count,
                            squares_.data() + m * blocks + block);
            }};
  }

  // The sum of directions; nothing where the tensor has none.
  Stage directions() {
    const std::size_t blocks = unknown_.empty() ? 0 : squares_.size() / unknown_.size();
    for (std::size_t m = 0; m < unknown_.size(); ++m) {
      const auto first = squares_.begin() + static_cast<std::ptrdiff_t>(m * blocks);
      unknown_[m]->norm = std::sqrt(std::accumulate(first, first + static_cast<std::ptrdiff_t>(blocks), 0.0));
    }
    rda_.emplace(members_);
    if (rda_->is_mean()) return {};
    return {parts_.size(), [this](std::size_t i) { next_.sum_directions(parts_[i], *rda_); }};
  }

  Stage finish() {
    if (!rda_->is_mean()) gain_ = rda_->gain(next_.squares_of_directions(index_));
    mean_ = mean_terms(members_);
    return {parts_.size(), [this](std::size_t i) { next_.finish(parts_[i], mean_, gain_); }};
  }

 private:
  NextState& next_;
  const Segment& segment_;
  const std::size_t index_;
  Tensor& members_;
  const std::vector<Part> parts_;
  std::vector<SegmentMember*> unknown_;
  std::vector<double> squares_;  // of the unknown ones' blocks
  std::optional<RdaMerge> rda_;
  std::optional<float> gain_;
  Terms mean_;
};

// One tensor after the other, so that what one stage has read is still in the caches for the next one; the last stage of a tensor
// beside the first one of the next, so that no core waits in between.
void merge_directions(NextState& next, const MergeJob& job, std::span<const std::size_t> indices, std::size_t from,
                      std::vector<Tensor>& tensors, const Parallel& parallel) {
  std::unique_ptr<Rda> before;
  Stage last;  // of `before`, still to be run
  const auto run = [&](const Stage& stage) {
    parallel(last.count + stage.count, [&](std::size_t i) { i < last.count ? last.body(i) : stage.body(i - last.count); });
    last = {};
  };
  for (const std::size_t index : indices) {
    auto rda = std::make_unique<Rda>(next, job, index, tensors[index - from]);
    if (const Stage norms = rda->norms(); norms.count > 0) run(norms);
    run(rda->directions());
    last = rda->finish();
    before = std::move(rda);
  }
  run({});
}

void merge_isotropically(NextState& next, const MergeJob& job, const IsoPlan::Tensor& tensor, const Tensor& members,
                         Isotropic& isotropic, const Parallel& parallel) {
  const std::vector<Part> parts = parts_of(job, tensor.segment);
  const Terms mean = mean_terms(members);
  float* const merged = next.workspace(tensor.segment);
  parallel(parts.size(), [&](std::size_t i) { mean.sum(parts[i].begin, parts[i].end - parts[i].begin, merged + parts[i].begin); });
  isotropic.apply(merged, tensor.stack, job.iso.factors(tensor));
  parallel(parts.size(), [&](std::size_t i) { next.finish(parts[i], mean, 1.0f); });
}

// The tensors from `from` on: the means and the small ones side by side, then the large ones, each on all cores.
void merge_tensors(NextState& next, const MergeJob& job, std::size_t from, std::vector<Tensor>& tensors,
                   const Parallel& parallel, const kernels::TorchProduct* product) {
  std::vector<Terms> means(tensors.size());
  std::vector<Part> together;
  std::vector<std::size_t> large;
  for (std::size_t index = from; index < from + tensors.size(); ++index) {
    if (job.iso.has(index) || job.in.segments[index].buffer) continue;
    if (job.use_rda[index] && job.in.segments[index].numel > part_size(job)) {
      large.push_back(index);
      continue;
    }
    means[index - from] = mean_terms(tensors[index - from]);
    for (const Part& part : parts_of(job, index)) together.push_back(part);
  }
  parallel(together.size(), [&](std::size_t i) {
    const Part& part = together[i];
    if (job.use_rda[part.index]) {
      merge_directions(next, job, {&part.index, 1}, from, tensors, serially);
    } else {
      next.finish(part, means[part.index - from], std::nullopt);
    }
  });
  merge_directions(next, job, large, from, tensors, parallel);
  Isotropic isotropic(parallel, job.iso.version, product);
  for (const IsoPlan::Tensor& tensor : job.iso.tensors) {
    if (tensor.segment < from || tensor.segment >= from + tensors.size()) continue;
    merge_isotropically(next, job, tensor, tensors[tensor.segment - from], isotropic, parallel);
  }
}

// The device merges each tensor while the host makes the outer step of the one before.
class DevicePipeline {
 public:
  DevicePipeline(NextState& next, const MergeJob& job, const TensorMerger& device, const Parallel& parallel)
      : next_(next), job_(job), device_(device), parallel_(parallel) {}

  void add(std::size_t index, const Tensor& members) {
    if (job_.in.segments[index].numel == 0) return;
    MergedTensor begun = device_(job_, index, members, parallel_);
    drain();
    merged_ = std::move(begun);
    parts_ = parts_of(job_, index);
  }

  void drain() {
    if (!merged_) return;
    Terms gradient;
    gradient.add({Codec::kF32, reinterpret_cast<const std::byte*>(merged_()), 0.0, 0.0}, 1.0f);
    parallel_(parts_.size(), [&](std::size_t i) { next_.finish(parts_[i], gradient, std::nullopt); });
    merged_ = nullptr;
  }

 private:
  NextState& next_;
  const MergeJob& job_;
  const TensorMerger& device_;
  const Parallel& parallel_;
  MergedTensor merged_;
  std::vector<Part> parts_;  // of that tensor
};

}  // namespace

bool has_weight(const MergeMember& member) { return std::isfinite(member.weight) && member.weight > 0.0; }

double total_norm(const std::vector<double>& norms) {
  double squared = 0.0;
  for (const double norm : norms) squared += norm * norm;
  return std::isnan(squared) ? std::numeric_limits<double>::infinity() : std::sqrt(squared);
}

bool image_apart(const MergeJob& job) { return job.shadow || !is_dense(job.out); }

std::uint64_t state_bytes(const OuterOptions& outer, const PayloadLayout& image, const PayloadLayout* change) {
  const std::uint64_t floats = (1 + outer_state_floats(outer)) * image.numel;
  return floats * sizeof(float) + (change || !is_dense(image) ? image.bytes : 0) + (change ? change->bytes : 0);
}

std::uint64_t state_bytes(const MergeJob& job) {
  return state_bytes(job.outer, job.out, job.shadow ? &job.change : nullptr);
}

MergeResult run_merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel, const TensorMerger& device) {
  return run_merge(job, pool, parallel, device, nullptr);
}

MergeResult run_merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel, const TensorMerger& device,
                      const kernels::TorchProduct* product) {
  check_job(job);
  double total = total_weight(job);
  bool shifted = false;
  for (const MergeMember& member : job.members) {
    shifted = shifted || (has_weight(member) && member.base_image);
  }
  total /= job.share;  // every merge rule scales with the weights
  NextState next(job, pool);
  if (total == 0.0) {
    next.keep_previous();
    if (next.finite()) return next.result();
  }
  std::vector<Tensor> tensors;
  std::vector<std::vector<float>> room(job.members.size());
  DevicePipeline pipeline(next, job, device, parallel);
  for (std::size_t index = 0; index < job.in.segments.size() && next.finite(); ++index) {
    tensors.push_back(members_of(job, index, total));
    const bool buffer = job.in.segments[index].buffer;
    if (buffer) next.finish_buffer(index, tensors.back());
    if (!shifted && !device) continue;
    if (buffer) {
      tensors.clear();
      continue;
    }
    // One at a time, so that there is never more than one tensor of each member in memory twice.
    shift(job, index, parallel, room, &tensors.back());
    if (device) pipeline.add(index, tensors.back());
    else merge_tensors(next, job, index, tensors, parallel, product);
    if (shifted) pipeline.drain();  // The next tensor takes the same room.
    tensors.clear();
  }
  pipeline.drain();
  if (!tensors.empty()) merge_tensors(next, job, 0, tensors, parallel, product);
  if (next.finite()) return next.result();
  MergeResult failed;
  failed.largest_member = largest_member(job);
  return failed;
}

MergeResult run_merge(const MergeJob& job) {
  BufferPool pool(0);
  return run_merge(job, pool, serially);
}

}  // namespace diloco
