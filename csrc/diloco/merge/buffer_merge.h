// The merge of one buffer (fragment/buffers.h). Private to merge/.
#pragma once

#include "diloco/merge/segment_merge.h"

namespace diloco {

// Writes the weighted mean of the members' values, in which `previous` has the weight that an incomplete round lacks. It never leaves
// the range of these values. A verbatim buffer gets the values of the first heaviest member that differs from `previous`.
void merge_buffer(const Segment& segment, SegmentMembers members, double share, const float* previous, float* next);

}  // namespace diloco
