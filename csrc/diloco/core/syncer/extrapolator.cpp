#include "diloco/core/syncer/extrapolator.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>

#include "diloco/core/fit.h"
#include "diloco/fragment/merge_kinds.h"

namespace diloco::syncer_core {
namespace {

// Tables are not extrapolated, and the drift of their unused rows would always agree with itself.
bool is_extrapolated(const TensorSpec& tensor, const Settings& settings) { return !tensor.buffer && !is_floored_table(tensor, settings); }

// A step that moves every weight of such a matrix by 1 has at most this spectral norm. Vectors count only in a model without matrices.
double width_of(const Layout& layout, const Settings& settings) {
  for (const std::size_t dimensions : {2, 0}) {
    double elements = 0.0, matrices = 0.0;
    for (const TensorSpec& tensor : layout.tensors) {
      if (tensor.shape.size() < dimensions || !is_extrapolated(tensor, settings)) continue;
      elements += static_cast<double>(tensor.numel());
      matrices += static_cast<double>(MatrixStack::of(tensor.shape).count);
    }
    if (elements > 0.0) return std::sqrt(elements / matrices);
  }
  return 0.0;
}

}  // namespace

void Extrapolator::apply_to(MergeJob& job, Round& round, std::size_t learners, bool is_long) {
  round.extrapolation = round.agreement = factor_ = std::nullopt;
  const std::optional<Members> members = extrapolates(settings()) && !is_long ? members_of(round) : std::nullopt;
  if (!members) return;
  follow_model();
  Track& track = tracks_.at(round.fragment);
  if (gives_up(round, track, std::max(stride_, members->stride))) return;
  const bool early = round.clock < kEarlySteps;
  learners = std::max<std::size_t>(learners, std::lround(members->count));

  stride_ = std::max(stride_, members->stride > 0.0 ? members->stride : members->measured_stride);
  const double speed = width_ * stride_;
  // A warm-up does not tell where it will end. One that ends beyond the trust region is that of pretraining, which the fitted values suit.
  const bool warms_up = track.peak_stride > 0.0 && members->stride > 1.001 * track.peak_stride;
  track.peak_stride = std::max(track.peak_stride, members->stride);
  has_warm_up_ = has_warm_up_ || warms_up;
  if (warms_up || (has_warm_up_ && speed > settings().trust_radius)) return;
  const double least = leading_factor(job), trusted = speed > 0.0 && sampled_fragments_ > 0 ? settings().trust_radius / speed : least;
  extrapolation_.bound({least, trusted, learners}, early);
  round.agreement = track.agreement.next(job, track.sampled);
  if (round.agreement) extrapolation_.observe(*round.agreement, members->steps, 1.0 / static_cast<double>(sampled_fragments_));
  const double sum = std::min(members->count / job.share, static_cast<double>(learners));
  const double factor = std::max(least, std::min(extrapolation_.factor(), sum));
  round.extrapolation = factor_ = factor;

  if (early) drop_momentum(job, learners);
  extrapolate(job, factor);
  const RoundMotion motion{members->steps * job.share, members->stride, job.outer.lr};
  if (early) make_up_for_first_round(job, round, track, motion.steps, sum);
  // The outer state holds the last round's merged pseudo-gradient, unless that round has failed or the weights were replaced.
  if (early && track.motion && track.version == job.previous->version) {
    const double age = std::max(0.0, static_cast<double>(round.clock) - members->steps);
    look_ahead(job, *track.motion, motion, lag_steps(members->momentum, age, learners));
  }
  track.motion = early ? std::optional(motion) : std::nullopt;
  track.version = job.next_version;
}

// The first round can be a quarter of a short run. Later rounds that bear the sum add what it withheld, as fast as they agree.
void Extrapolator::make_up_for_first_round(MergeJob& job, const Round& round, Track& track, double steps, double sum) {
  const double factor = round.extrapolation.value_or(sum);
  if (job.previous->outer_steps == 0) track.withheld_steps = std::max(0.0, sum - factor) * steps;
  if (factor < sum) return;
  const double added = std::clamp(round.agreement.value_or(0.0) * sum * steps, 0.0, track.withheld_steps);
  track.withheld_steps -= added;
  job.outer.lr *= static_cast<float>(1.0 + added / (sum * steps));
}

// A script that prunes or projects a tensor undoes an outer step at once, and a longer step would make that swing ever wider. It shows in
// all members moving the tensor much faster than their optimizers can. Its first speed allows for a learning rate of its own.
bool Extrapolator::gives_up(const Round& round, Track& track, double stride) const {
  constexpr double kTooFast = 8.0;  // After a long rest, Adam reaches about six strides.
  const std::vector<Segment>& segments = fragments_[round.fragment].contribution.segments;
  for (std::size_t i = 0; i < segments.size() && stride > 0.0 && !track.given_up; ++i) {
    double slowest = std::numeric_limits<double>::infinity();
    for (const Contribution& member : round.members) {
      if (member.begin.c_steps > 0) slowest = std::min(slowest, member.norms.at(i) / static_cast<double>(member.begin.c_steps));
    }
    const double speed = slowest / stride / std::sqrt(static_cast<double>(std::max<std::uint64_t>(1, segments[i].numel)));
    if (track.first_speeds.size() == i) track.first_speeds.push_back(std::max(1.0, speed));
    if (speed <= kTooFast * track.first_speeds[i]) continue;
    track.given_up = true;
    log(LogLevel::kInfo, "preset-choice",
        fmt::format("the preset no longer extrapolates fragment {}, because '{}' has moved much faster than its optimizer explains",
                    round.fragment, fragments_.layout()->tensors[segments[i].tensor].name));
  }
  return track.given_up;
}

// There are none if no member with weight has an optimizer.
std::optional<Extrapolator::Members> Extrapolator::members_of(const Round& round) const {
  constexpr double kFullOverUsualSpeed = 4.0;  // as that of Adam on noisy gradients
  const double total = std::accumulate(round.weights.begin(), round.weights.end(), 0.0);
  const double root_of_size = std::sqrt(static_cast<double>(std::max<std::uint64_t>(1, fragments_[round.fragment].contribution.numel)));
  Members all;
  double squares = 0.0;
  bool has_optimizer = false;
  for (std::size_t i = 0; i < round.members.size(); ++i) {
    if (round.weights[i] <= 0.0) continue;
    const Contribution& member = round.members[i];
    const Account& account = ledger_.account(member.incarnation);
    const double weight = round.weights[i] / total, steps = static_cast<double>(member.begin.c_steps);
    has_optimizer = has_optimizer || account.momentum.has_value();
    squares += weight * weight;
    all.steps += weight * steps;
    all.momentum += weight * account.momentum.value_or(0.0);
    all.stride += weight * std::clamp(account.stride, 0.0, 1.0);
    all.measured_stride += weight * kFullOverUsualSpeed * member.norm / (root_of_size * steps);
  }
  if (!has_optimizer) return std::nullopt;
  all.count = 1.0 / squares;
  return all;
}

void Extrapolator::follow_model() {
  if (plan_ == fragments_.plan()) return;
  plan_ = fragments_.plan();
  const Layout& layout = *fragments_.layout();
  width_ = width_of(layout, settings());
  sampled_fragments_ = 0;
  tracks_.clear();
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    std::vector<std::size_t>& sampled = tracks_[p].sampled;
    const std::vector<Segment>& segments = fragments_[p].contribution.segments;
    for (std::size_t i = 0; i < segments.size(); ++i) {
      if (is_extrapolated(layout.tensors[segments[i].tensor], settings())) sampled.push_back(i);
    }
    sampled_fragments_ += sampled.empty() ? 0 : 1;
  }
}

}  // namespace diloco::syncer_core
