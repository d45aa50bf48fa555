// The tensors of a model that are no trained parameters: buffers, which travel, and fixed tensors, which are only compared.
//
// A buffer travels as f32. Its contribution is 0 - local and not anchor - local, so that a merge can stay between the learners' values
// whichever versions they began from. The elements of integer and boolean buffers travel byte by byte, along a last dimension.
#pragma once

#include <functional>
#include <string>

#include "diloco/fragment/plan.h"

namespace diloco {

// Stands for the infinity of the same sign in a buffer that begins with one, such as a running minimum. It is tiny, so that the
// change from it to the first finite value loses no digits.
inline constexpr float kBufferInfinity = 0x1.5a5a5ap-100F;

// Whether it is a buffer that is copied from one learner, since a mean of its values has no meaning.
bool is_verbatim(const TensorSpec& tensor);
Layout without_buffers(Layout layout);
// Without the buffers that `run` lacks, which stay local.
Layout without_other_buffers(Layout own, const Layout& run);
// The plan of the parameters alone, with the buffers of each module added to the lightest fragment. So a mean and its variance are
// always of one round.
Plan plan_with_buffers(const Layout& layout, const std::function<Plan(const Layout&)>& plan_parameters);
// Returns the frozen tensors that both have with different values, apart from those whose values the run holds and the learner can take.
std::vector<std::string> other_frozen_tensors(const Layout& of_learner, const Layout& of_run);

}  // namespace diloco
