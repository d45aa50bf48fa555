// buffer_value: a buffer is merged from the learners' values, whatever the merge rule, the outer optimizer and the codecs are.
#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "diloco/codec/codec.h"
#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {
namespace {

using BufferValues = std::vector<float>;

BufferValues buffer_of(const MergeJob& job, const MergeMember& member, std::size_t s) {
  const Segment& segment = job.layout_of(member).segments[s];
  BufferValues values(segment.numel);
  decode(segment.codec, member.payload->data() + segment.byte_offset, segment.numel, values.data());
  for (float& value : values) value = -value;
  return values;
}

// Of several that are equally heavy, any will do.
bool is_heaviest_change(const BufferValues& before, const BufferValues& after, const std::vector<BufferValues>& sent,
                        const std::vector<double>& weights) {
  double heaviest = 0.0, taken = 0.0;
  for (std::size_t m = 0; m < sent.size(); ++m) {
    if (sent[m] == before) continue;
    heaviest = std::max(heaviest, weights[m]);
    if (sent[m] == after) taken = std::max(taken, weights[m]);
  }
  return heaviest == 0.0 ? after == before : taken >= heaviest * (1.0 - 1e-6);
}

}  // namespace

void ShardInvariants::Impl::check_buffer(const MergeJob& job, const MergeResult& result, std::size_t s,
                                         const std::vector<double>& weights) {
  const Segment& segment = job.in.segments[s];
  const TensorSpec& tensor = options.layout.tensors.at(segment.tensor);
  const auto values_in = [&](const FragmentState& state) {
    const float* first = state.theta->f32() + segment.element_offset;
    return BufferValues(first, first + segment.numel);
  };
  const BufferValues before = values_in(*job.previous), after = values_in(*result.next);
  std::vector<BufferValues> sent;
  sent.reserve(job.members.size());
  for (const MergeMember& member : job.members) sent.push_back(buffer_of(job, member, s));
  if (!tensor.buffer_dtype.starts_with("float")) {
    if (is_heaviest_change(before, after, sent, weights)) return;
    return fail("buffer_value", fmt::format("'{}' is not that of the heaviest member that has changed it", tensor.name));
  }
  for (std::size_t i = 0; i < after.size(); ++i) {
    double expected = (1.0 - job.share) * before[i], size = std::abs(before[i]);
    for (std::size_t m = 0; m < sent.size(); ++m) {
      expected += job.share * weights[m] * sent[m][i];
      size += std::abs(sent[m][i]);
    }
    if (std::abs(expected - after[i]) <= 1e-6 * size) continue;
    return fail("buffer_value", fmt::format("element {} of '{}' becomes {}, and the mean is {}", i, tensor.name, after[i], expected));
  }
}

}  // namespace diloco::sim
