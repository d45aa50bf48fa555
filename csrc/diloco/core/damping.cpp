#include "diloco/core/damping.h"

#include <algorithm>
#include <utility>

#include "diloco/core/extrapolation.h"

namespace diloco {

Damping::Damping(const std::vector<Segment>& segments, const IsoPlan& iso) {
  for (std::size_t i = 0; i < segments.size(); ++i) {
    if (!segments[i].buffer && !iso.has(i)) averaged_.segments.push_back(i);
  }
  for (const IsoPlan::Tensor& tensor : iso.tensors) {
    if (!tensor.table) matrices_.segments.push_back(tensor.segment);  // Tables have a gain of their own.
  }
}

bool Damping::damp_averaged(MergeJob& job, const Rebound::Reach& reach) {
  const bool overshoots = averaged_.rebound.next(job, averaged_.segments, reach).has_value();
  if (overshoots) averaged_.set_share(averaged_.share / 2);
  const double rate = job.outer.lr, of_mean = std::min(rate, 1.0);
  set_rate_of_averaged(job, std::max(averaged_.share * rate, of_mean));
  return averaged_.share < 1.0F && rate > of_mean;
}

std::optional<std::size_t> Damping::overshooting_matrix(const MergeJob& job, const Rebound::Reach& reach, bool is_early) {
  constexpr double kSafe = 2.0;  // A step of at most twice the distance to the bottom of a valley cannot climb.
  if (std::exchange(is_early_, is_early) != is_early) matrices_.set_share(1.0F);
  const std::optional<std::size_t> segment = matrices_.rebound.next(job, matrices_.segments, reach);
  return segment && outer_gain(job.outer).long_run * gain(job) > kSafe ? segment : std::nullopt;
}

// It leaves at least a gain of 1 together with the outer optimizer, whose rate includes the lookahead of the early phase.
float Damping::gain(const MergeJob& job) const {
  const auto least = static_cast<float>(1.0 / outer_gain(job.outer).long_run);
  return std::max(matrices_.share * job.iso.gain, std::min(job.iso.gain, least));
}

void Damping::Group::set_share(float value) {
  share = value;
  rebound.begin_again();
}

}  // namespace diloco
