// The part of the rule that a learner computes for each parameter group of its inner optimizer.
#pragma once

#include <cstdint>

namespace diloco::rule {

// How far one step at this rate moves a weight when all gradients agree. It is 0 if the rate does not say, as with SGD. A step that
// `normalises` is about as long as the rate, as Adam's is. `orthogonal_side` is the longest side of the group's tensors if the optimizer
// is Muon or a relative, and otherwise 0.
double stride(double rate, bool normalises, std::int64_t orthogonal_side);

// The factor on the rate of a group whose stride is `excess` times that of the median weight, given the `rate` and `room` of an InnerScale.
double group_rate(double rate, double room, double excess);

}  // namespace diloco::rule
