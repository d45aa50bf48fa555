#include "diloco/merge/init_fragment.h"

#include <algorithm>
#include <bit>

#include "diloco/codec/codec.h"

namespace diloco {

InitResult run_init(const InitJob& job) {
  BufferPool pool;
  return run_init(job, pool);
}

InitResult run_init(const InitJob& job, BufferPool& pool) {
  InitResult result;
  auto state = std::make_shared<FragmentState>();
  if (job.saved) *state = *job.saved;
  state->version = job.version;
  if (job.payload) {
    result.finite = screen(job.in, job.payload->data()).finite;
    if (!result.finite) return result;
    if (is_dense(job.in) && job.payload->size() == job.in.numel * sizeof(float)) {
      state->theta = std::const_pointer_cast<Buffer>(job.payload);  // a state is never written again
    } else {
      state->theta = pool.make(job.in.numel * sizeof(float));
      decode_payload(job.in, job.payload->data(), state->theta->f32());
    }
  }
  if (job.payload && state->outer_state && job.version.n > job.saved->version.n) {
    const Buffer& stored = *job.saved->outer_state;
    state->outer_state = pool.make(stored.size());
    std::copy_n(stored.data(), stored.size(), state->outer_state->data());
    fade_outer_state(job.outer, state->outer_steps, job.version.n - job.saved->version.n, state->outer_state->f32(), job.in.numel);
  }
  if (const auto floats = outer_state_floats(job.outer); floats > 0 && !state->outer_state) {
    state->outer_state = Buffer::make(floats * job.in.numel * sizeof(float));  // zeros that no page holds yet
  }
  result.finite = true;
  BufferPtr bytes = state->theta;
  if (!is_dense(job.out)) {
    bytes = pool.make(job.out.bytes);
    encode_payload(job.out, state->theta->f32(), bytes->data());
    // A large f32 can round to Inf in bf16.
    result.finite = screen(job.out, bytes->data()).finite;
    if (!result.finite) return result;
    const auto fits_bf16 = [](float value) { return (std::bit_cast<std::uint32_t>(value) & 0xffff) == 0; };
    result.exact = std::ranges::all_of(job.out.segments, [&](const Segment& segment) {
      const std::span values(state->theta->f32() + segment.element_offset, segment.numel);
      return segment.codec == Codec::kF32 || std::ranges::all_of(values, fits_bf16);
    });
  }
  result.image = {bytes, job.chunk_bytes, {}};
  result.state = std::move(state);
  return result;
}

}  // namespace diloco
