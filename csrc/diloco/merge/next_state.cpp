#include "diloco/merge/next_state.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <numeric>

#include "diloco/codec/codec.h"
#include "diloco/merge/buffer_merge.h"

namespace diloco {
namespace {

using kernels::kBlock;

constexpr std::uint64_t kStreamFrom = 1 << 20;  // elements

void copy(const BufferPtr& from, const BufferPtr& to) {
  if (from && to) std::copy_n(from->data(), from->size(), to->data());
}

}  // namespace

// One block in several passes; what goes past the caches is made here first.
struct NextState::Scratch {
  alignas(64) std::array<float, kBlock> gradient;
  alignas(64) std::array<float, kBlock> theta;
  alignas(64) std::array<float, 2 * kBlock> state;
  alignas(64) std::array<std::byte, 4 * kBlock> image;
};

NextState::NextState(const MergeJob& job, BufferPool& pool)
    : job_(job), state_(std::make_shared<FragmentState>()), streams_(job.in.numel >= kStreamFrom && !job.shadow) {
  state_->version = job.next_version;
  state_->outer_steps = job.previous->outer_steps + 1;
  state_->theta = pool.make(job.in.numel * sizeof(float));
  if (const std::uint64_t floats = outer_state_floats(job.outer)) {
    state_->outer_state = pool.make(floats * job.in.numel * sizeof(float));
  }
  if (image_apart(job)) {
    image_ = pool.make(job.out.bytes);
    clear_padding(job.out, image_->data());
  }
  if (job.shadow) {
    change_ = pool.make(job.change.bytes);
    clear_padding(job.change, change_->data());
  }
  if (job.half) half_ = Buffer::make(job.half->bytes);
  std::size_t blocks = 0;
  for (const Segment& segment : job.in.segments) {
    first_block_.push_back(blocks);
    blocks += (segment.numel + kBlock - 1) / kBlock;
  }
  first_block_.push_back(blocks);
  direction_squares_.resize(blocks);
  delta_squares_.resize(blocks);
}

void NextState::keep_previous() {
  copy(job_.previous->theta, state_->theta);
  copy(job_.previous->outer_state, state_->outer_state);
  state_->outer_steps = job_.previous->outer_steps;
  if (!job_.shadow) {
    if (image_) encode_payload(job_.out, state_->theta->f32(), image_->data());
    return;
  }
  for (std::size_t index = 0; index < job_.in.segments.size(); ++index) {
    const std::uint64_t numel = job_.in.segments[index].numel;
    for (std::uint64_t begin = 0; begin < numel; begin += kBlock) follow(index, begin, std::min(kBlock, numel - begin));
  }
}

void NextState::sum_directions(const Part& part, const RdaMerge& rda) {
  rda.direction(part.begin, part.end - part.begin, theta_of(part.index) + part.begin,
                direction_squares_.data() + first_block_[part.index] + part.begin / kBlock);
}

void NextState::finish(const Part& part, const Terms& mean, std::optional<float> gain) {
  const bool one_pass = job_.outer.kind == OuterKind::kSgd || (job_.outer.kind == OuterKind::kNesterov && job_.retraction == 0.0f);
  const kernels::WeightedPayload directions{reinterpret_cast<const std::byte*>(theta_of(part.index)), false, gain.value_or(0.0f)};
  const std::span<const kernels::WeightedPayload> terms = gain ? std::span(&directions, 1) : mean.members();
  const bool as_they_are = one_pass && (gain || mean.by_element());
  // A part as a whole where nothing else is to be done with a block while it is in the cache.
  const std::uint64_t stretch = as_they_are && !job_.shadow ? part.end - part.begin : kBlock;
  Scratch scratch;
  for (std::uint64_t begin = part.begin; begin < part.end && finite(); begin += stretch) {
    const std::uint64_t count = std::min(stretch, part.end - begin);
    if (as_they_are) {
      finish_in_one_pass(part.index, begin, count, begin, terms);
    } else {
      if (gain) kernels::scale(theta_of(part.index) + begin, *gain, scratch.gradient.data(), count);
      else mean.sum(begin, count, scratch.gradient.data());
      if (one_pass) {
        const kernels::WeightedPayload gradient{reinterpret_cast<const std::byte*>(scratch.gradient.data()), false, 1.0f};
        finish_in_one_pass(part.index, begin, count, 0, {&gradient, 1});
      } else {
        finish_block(part.index, begin, count, scratch);
      }
    }
    if (job_.shadow && finite()) follow(part.index, begin, count);
  }
}

void NextState::finish_buffer(std::size_t index, SegmentMembers members) {
  const Segment& segment = job_.in.segments[index];
  if (segment.numel == 0) return;
  merge_buffer(segment, members, job_.share, job_.previous->theta->f32() + segment.element_offset, theta_of(index));
  for (std::uint64_t i = 0; i < outer_state_floats(job_.outer); ++i) {
    std::fill_n(state_->outer_state->f32() + i * job_.in.numel + segment.element_offset, segment.numel, 0.0f);
  }
  if (!kernels::all_finite(reinterpret_cast<const std::byte*>(theta_of(index)), false, segment.numel)) finite_ = false;
  if (job_.shadow) follow(index, 0, segment.numel);
  if (std::byte* image = image_at(index, 0)) encode(Codec::kF32, theta_of(index), segment.numel, image);
}

void NextState::finish_in_one_pass(std::size_t index, std::uint64_t begin, std::uint64_t count, std::uint64_t first,
                                   std::span<const kernels::WeightedPayload> terms) {
  const std::uint64_t at = job_.in.segments[index].element_offset + begin;
  const bool momentum = job_.outer.kind == OuterKind::kNesterov;
  const bool finite = kernels::merge_step(
      {terms.data(), terms.size(), first, job_.previous->theta->f32() + at,
       momentum ? job_.previous->outer_state->f32() + at : nullptr, job_.outer.lr, job_.outer.momentum},
      {state_->theta->f32() + at, momentum ? state_->outer_state->f32() + at : nullptr, image_at(index, begin),
       delta_squares_.data() + first_block_[index] + begin / kBlock, job_.out.segments[index].codec == Codec::kBf16, streams_},
      count);
  if (!finite) finite_ = false;
}

void NextState::finish_block(std::size_t index, std::uint64_t begin, std::uint64_t count, Scratch& scratch) {
  const std::uint64_t at = job_.in.segments[index].element_offset + begin;
  const Segment& out = job_.out.segments[index];
  const std::uint64_t floats = outer_state_floats(job_.outer), image_bytes = codec_bytes(out.codec, count);
  float* const theta_home = state_->theta->f32() + at;
  float* const state_home = floats > 0 ? state_->outer_state->f32() + at : nullptr;
  std::byte* const image_home = image_at(index, begin);

  float* const theta = streams_ ? scratch.theta.data() : theta_home;
  std::byte* const image = streams_ ? scratch.image.data() : image_home;
  OuterState<const float> before{nullptr, job_.in.numel};
  if (floats > 0) before.values = job_.previous->outer_state->f32() + at;
  OuterState<float> after{state_home, job_.in.numel};
  if (streams_) after = {scratch.state.data(), kBlock};

  outer_step(job_.outer, job_.previous->outer_steps, scratch.gradient.data(), job_.previous->theta->f32() + at, before, theta,
             after, count);
  if (job_.retraction != 0.0f && floats > 0) kernels::add_scaled(before.values, job_.retraction, theta, count);
  if (image_home) encode(out.codec, theta, count, image);
  delta_squares_[first_block_[index] + begin / kBlock] = kernels::norm_squared_f32(scratch.gradient.data(), count);
  // The image covers theta, and more: a large f32 can round to Inf in bf16.
  bool finite = kernels::all_finite(image_home ? image : reinterpret_cast<const std::byte*>(theta), out.codec == Codec::kBf16, count);
  for (std::uint64_t i = 0; i < floats; ++i) {
    finite = finite && kernels::all_finite(reinterpret_cast<const std::byte*>(after.values + i * after.stride), false, count);
  }
  if (!finite) finite_ = false;
  if (!streams_) return;
  kernels::stream(theta, count * sizeof(float), theta_home);
  for (std::uint64_t i = 0; i < floats; ++i) {
    kernels::stream(after.values + i * after.stride, count * sizeof(float), state_home + i * job_.in.numel);
  }
  if (image_home) kernels::stream(image, image_bytes, image_home);
}

// The next shadow, in place of theta: what learners will hold that are sent the change.
void NextState::follow(std::size_t index, std::uint64_t begin, std::uint64_t count) {
  const Segment& out = job_.out.segments[index];
  const Segment& change = job_.change.segments[index];
  const std::uint64_t at = out.byte_offset + begin * sizeof(float);
  const auto* shadow = reinterpret_cast<const float*>(job_.shadow->data() + at);
  auto* const next = reinterpret_cast<float*>(image_->data() + at);
  std::byte* const encoded = change_->data() + change.byte_offset + codec_bytes(change.codec, begin);
  const float* target = theta_of(index) + begin;
  if (job_.lookahead != 0.0f && !out.buffer) {
    std::copy_n(target, count, next);
    kernels::add_scaled(job_.previous->theta->f32() + out.element_offset + begin, -1.0f, next, count);
    kernels::scale(next, job_.lookahead, next, count);
    kernels::add_scaled(target, 1.0f, next, count);
    target = next;
  }
  encode(change.codec, {.anchor = target, .local = shadow, .coarseness = job_.coarseness}, begin, count, 0, encoded);
  decode_onto(shadow, change.codec, encoded, count, next);
  if (job_.half) {
    const Segment& half = job_.half->segments[index];
    if (half.halved) kernels::round_to_bf16(next, count);
    encode(half.codec, next, count, half_->data() + half.byte_offset + codec_bytes(half.codec, begin));
  }
  if (!kernels::all_finite(reinterpret_cast<const std::byte*>(next), false, count)) finite_ = false;
}

double NextState::squares_of_directions(std::size_t index) const {
  return std::accumulate(direction_squares_.data() + first_block_[index], direction_squares_.data() + first_block_[index + 1], 0.0);
}

MergeResult NextState::result() {
  if (job_.as_sent && image_) decode_payload(job_.out, image_->data(), state_->theta->f32());
  MergeResult result;
  result.ok = true;
  result.image = {image_ ? image_ : state_->theta, job_.chunk_bytes, {}};
  if (job_.shadow) {
    result.previous = job_.previous->version;
    result.change = {change_, job_.chunk_bytes, {}};
    result.half = {half_, job_.chunk_bytes, {}};
  }
  result.next = state_;
  if (job_.shadow && job_.stored) result.to_store = rounded_to_image(*state_, job_.out, image_);
  if (!result.to_store) result.to_store = state_;
  result.delta_norm = std::sqrt(std::accumulate(delta_squares_.begin(), delta_squares_.end(), 0.0));
  return result;
}

}  // namespace diloco
