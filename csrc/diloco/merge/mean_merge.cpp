#include <algorithm>
#include <array>

#include "diloco/codec/codec.h"
#include "diloco/kernels/int4_blocks.h"
#include "diloco/merge/segment_merge.h"

namespace diloco {

using kernels::kBlock;

void Terms::add(const SegmentMember& member, float weight) {
  if (weight == 0.0f) return;
  members_.push_back({member.payload, member.codec == Codec::kBf16, weight});
  sources_.push_back(member);
  by_element_ = by_element_ && diloco::by_element(member.codec) && !member.parted;
}

void Terms::sum(std::uint64_t begin, std::uint64_t count, float* sum, double* squares) const {
  if (by_element_) return kernels::weighted_sum(members_.data(), members_.size(), begin, sum, count, squares);
  alignas(64) std::array<float, kBlock> decoded;
  for (std::uint64_t at = 0; at < count; at += kBlock) {
    const std::uint64_t n = std::min(kBlock, count - at);
    for (std::size_t i = 0; i < members_.size(); ++i) {
      const SegmentMember& from = sources_[i];
      if (from.codec == Codec::kInt4 && !from.parted && n == kBlock) {
        const std::byte* block = from.payload + codec_bytes(from.codec, begin + at);
        if (kernels::int4_block_scaled(block, members_[i].weight, i > 0, sum + at)) continue;
      }
      if (from.parted) from.parted->decode(from.payload, from.segment, begin + at, n, decoded.data());
      else decode(from.codec, from.payload + codec_bytes(from.codec, begin + at), n, decoded.data());
      if (i == 0) kernels::scale(decoded.data(), members_[i].weight, sum + at, n);
      else kernels::add_scaled(decoded.data(), members_[i].weight, sum + at, n);
    }
    if (squares) squares[at / kBlock] = kernels::norm_squared_f32(sum + at, n);
  }
}

Terms mean_terms(SegmentMembers members) {
  Terms terms;
  for (const SegmentMember& member : members) terms.add(member, static_cast<float>(member.weight));
  return terms;
}

void mean_merge(SegmentMembers members, std::uint64_t numel, float* out) {
  mean_terms(members).sum(0, numel, out);
}

}  // namespace diloco
