// Finds one tensor in the payloads of a job's members, in the form that the merge rules take.
#pragma once

#include <cstddef>
#include <vector>

#include "diloco/merge/merge.h"
#include "diloco/merge/segment_merge.h"

namespace diloco {

constexpr double kUnknownNorm = -1.0;

// Returns the member's part of a segment, with its weight as the job has it.
SegmentMember term_of(const MergeJob& job, const MergeMember& member, std::size_t segment);
// Returns those of all members that have weight, with their weights divided by `total`.
std::vector<SegmentMember> members_of(const MergeJob& job, std::size_t segment, double total);
double total_weight(const MergeJob& job);

}  // namespace diloco
