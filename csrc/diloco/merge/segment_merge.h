// The merge of one tensor: weighted mean or Radial-Directional Averaging (RDA, Decoupled DiLoCo App. D.2) of the members'
// displacements. What depends on the members alone is worked out once per tensor; the rest allocates nothing.
//
// Member order is the order of summation. Error bounds against exact arithmetic with M members, as long as no product is
// subnormal: the mean is within (M + 2) * 2^-24 * sum_i |w_i v_i| per element; RDA, in norm, within
// (M + 8) * 2^-24 * (sum_i w_i ||v_i||) * (sum_i w_i) / ||s||.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "diloco/codec/parts.h"
#include "diloco/kernels/kernels.h"

namespace diloco {

// One tensor's part of a contribution. Members without weight are left out by the caller.
struct SegmentMember {
  Codec codec = Codec::kF32;
  const std::byte* payload = nullptr;  // first byte of the tensor's segment; may be unaligned
  double weight = 0.0;                 // normalised: the weights of a merge add up to its share, which is 1 in a complete round
  double norm = 0.0;                   // l2 of the segment
  const PartedLayout* parted = nullptr;  // if given, `payload` is all that it lays out, and the tensor is its `segment`
  std::size_t segment = 0;
};
using SegmentMembers = std::span<const SegmentMember>;

// The sum of squares of each block by itself, of n elements from the beginning of a block; their sum in order is the square of
// a tensor's norm.
void block_squares(Codec codec, const std::byte* payload, std::uint64_t n, double* squares);

// Members and their factors, those left out whose factor is 0 in f32. Where every element has bytes of its own the kernels add
// them up as they are; else block by block as they are decoded, with the bits of decoding first.
class Terms {
 public:
  void add(const SegmentMember& member, float weight);
  // Whether members() may be given to kernels.
  bool by_element() const { return by_element_; }
  std::span<const kernels::WeightedPayload> members() const { return members_; }
  // sum, squares <- what kernels::weighted_sum() gives of the decoded elements [begin, begin + count): whole blocks but at the
  // tensor's end.
  void sum(std::uint64_t begin, std::uint64_t count, float* sum, double* squares = nullptr) const;

 private:
  std::vector<kernels::WeightedPayload> members_;
  std::vector<SegmentMember> sources_;
  bool by_element_ = true;
};
// sum_i w_i v_i. One member: v exactly.
Terms mean_terms(SegmentMembers members);

// RDA in two passes: sum <- a multiple of s = sum_i w_i v_i / ||v_i||, then merged = gain * sum with
// gain * ||sum|| = sum_i w_i ||v_i||. What can be known of it before the first pass:
class RdaMerge {
 public:
  explicit RdaMerge(SegmentMembers members);

  // Fewer than two members have a non-zero tensor: there RDA *is* the mean, and the mean is exact for a single one.
  bool is_mean() const { return directed_ < 2; }
  // First pass over elements [begin, begin + count): whole blocks but at the tensor's end; `sum` points to the first of them,
  // `squares` to the first block's.
  void direction(std::uint64_t begin, std::uint64_t count, float* sum, double* squares) const { terms_.sum(begin, count, sum, squares); }
  // Of the squares of all blocks, added in order. Nullopt where the mean is to be taken: directions that cancel (||s|| below
  // 1e-6 of the sum of their weights).
  std::optional<float> gain(double squares) const;

 private:
  Terms terms_;  // of the directions
  double radius_ = 0.0;
  double directed_weight_ = 0.0;
  int directed_ = 0;
  int exponent_ = 0;
};

// Whole tensors at once; RDA: the mean where it has no direction.
void mean_merge(SegmentMembers members, std::uint64_t numel, float* out);
void rda_merge(SegmentMembers members, std::uint64_t numel, float* out);

}  // namespace diloco
