#include "diloco/merge/members.h"

namespace diloco {

SegmentMember term_of(const MergeJob& job, const MergeMember& member, std::size_t segment) {
  const Segment& encoded = job.layout_of(member).segments[segment];
  const double norm = member.norms.empty() ? kUnknownNorm : member.norms[segment];
  const std::byte* payload = member.payload->data() + (member.parted ? 0 : encoded.byte_offset);
  return {encoded.codec, payload, member.weight, norm, member.parted.get(), segment};
}

std::vector<SegmentMember> members_of(const MergeJob& job, std::size_t segment, double total) {
  std::vector<SegmentMember> members;
  for (const MergeMember& member : job.members) {
    if (has_weight(member)) members.emplace_back(term_of(job, member, segment)).weight /= total;
  }
  return members;
}

double total_weight(const MergeJob& job) {
  double total = 0.0;
  for (const MergeMember& member : job.members) total += has_weight(member) ? member.weight : 0.0;
  return total;
}

}  // namespace diloco
