#include "diloco/core/syncer/extrapolator.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <numeric>
#include <utility>

#include "diloco/core/fit.h"
#include "diloco/fragment/merge_kinds.h"

namespace diloco::syncer_core {
namespace {

constexpr Clock kFirstSteps = 16;   // By then an inner momentum has built up.
constexpr double kHalfSwing = 6.0;  // At the rates of pretraining, so many steps can carry a weight across its valley.

// Tables are not extrapolated, and the drift of their unused rows would always agree with itself.
bool is_extrapolated(const TensorSpec& tensor, const Settings& settings) { return !tensor.buffer && !is_floored_table(tensor, settings); }

// A step that moves every weight by 1 changes a layer's outputs by about this much. The shorter side of an adapter is its rank.
// Vectors count only in a model without matrices.
double width_of(const Layout& layout, const Settings& settings) {
  for (const std::size_t dimensions : {2, 0}) {
    double elements = 0.0, sum = 0.0;
    for (const TensorSpec& tensor : layout.tensors) {
      if (tensor.shape.size() < dimensions || !is_extrapolated(tensor, settings)) continue;
      const MatrixStack stack = MatrixStack::of(tensor.shape);
      const auto size = static_cast<double>(tensor.numel());
      elements += size;
      sum += size * (dimensions == 0 ? std::sqrt(size) : static_cast<double>(std::min(stack.rows, stack.columns)));
    }
    if (elements > 0.0) return sum / elements;
  }
  return 0.0;
}

}  // namespace

void Extrapolator::apply_to(MergeJob& job, Round& round, const Situation& situation) {
  round.extrapolation = round.agreement = factor_ = std::nullopt;
  const bool is_fixed = !extrapolates(settings());
  const std::optional<Members> members = members_of(round);
  const bool is_unchanged = situation.is_alone && members && !is_fixed;
  if (situation.is_long && !is_unchanged) {
    const auto track = tracks_.find(round.fragment);
    if (track == tracks_.end() || is_fixed) return;
    job.iso.gain = usual_gain(job, situation);
    job.iso.gain = track->second.damping.gain(job);
    return;
  }
  if (settings().trust_radius > 0.0 && (is_fixed || !members)) {
    say_why_not(is_fixed ? "your own settings fix the outer step" : "the learners of a round have found no torch optimizer");
  }
  if (!members || settings().trigger != Trigger::kDue) return;
  follow_model();
  peak_.observe(members->strides, round.clock, members->steps);
  Track& track = tracks_.at(round.fragment);
  track.longest_stride = std::max(track.longest_stride, members->strides.present());
  saw_first_rounds_ = saw_first_rounds_ || round.clock < kFirstSteps;
  if (is_unchanged) {
    take_unchanged(job);
    round.extrapolation = factor_ = 1.0;
    return;
  }
  const float fitted_gain = is_fixed ? job.iso.gain : usual_gain(job, situation);
  if (!is_fixed) lengthen(job, round, track, *members, situation.learners, situation.of_many && !situation.has_muon);
  if (!round.extrapolation) job.iso.gain = fitted_gain;
  const std::optional<std::size_t> matrix = track.damping.overshooting_matrix(job, reach_of(track, *members), is_early(round.clock));
  if (is_fixed) {
    if (!matrix || std::exchange(warned_of_fixed_step_, true)) return;
    warn_of_overshoot(job.in.segments[*matrix], "and the settings do not let the preset damp it", fitted_gain);
    return;
  }
  damp(job, round, track, matrix, fitted_gain);
  job.iso.gain = track.damping.gain(job);
}

// The gain of a round that is not extrapolated. The fitted one for Muon already allows for a merge that hardly shortens an update.
float Extrapolator::usual_gain(const MergeJob& job, const Situation& situation) const {
  constexpr double kNarrowestTuned = 64.0;
  return job.iso.gain * (situation.has_muon ? 1.0F : share_for_width(width_, kNarrowestTuned));
}

// A lower factor is the milder remedy. But the factor follows the whole shard, so healthy fragments can hold it up.
void Extrapolator::damp(const MergeJob& job, const Round& round, Track& track, std::optional<std::size_t> matrix, float fitted_gain) const {
  constexpr unsigned kPatience = 6;
  const bool factor_can_fall = round.extrapolation && extrapolation_.can_fall();
  track.overshoots = matrix && factor_can_fall ? track.overshoots + 1 : 0;
  if (!matrix || (factor_can_fall && track.overshoots < kPatience)) return;
  track.given_up = track.given_up || factor_can_fall;
  track.damping.halve_gain();
  warn_of_overshoot(job.in.segments[*matrix], "so the preset halves its gain", fitted_gain);
}

void Extrapolator::lengthen(MergeJob& job, Round& round, Track& track, const Members& members, std::size_t learners, bool of_many) {
  const std::optional<double> trusted = trusted_factor(round.clock);
  const bool may_publish_ahead = of_many && pretrains() && job.shadow && settings().anchor == Anchor::kLearner;
  if (!trusted && of_many && pretrains() && !may_publish_ahead) {
    say_once("the preset does not look ahead for many learners, because that needs anchor = learner and a downlink of deltas");
  }
  if (!(trusted || may_publish_ahead) || gives_up(round, track, peak_.value())) return;
  const bool early = is_early(round.clock);
  learners = std::max<std::size_t>(learners, std::lround(members.count));
  const double lag = lag_steps(members.momentum, std::max(0.0, static_cast<double>(round.clock) - members.steps), learners);
  if (!trusted) {
    if (lag > 0.0) publish_ahead(job, members.steps, lag);
    return;
  }

  const double least = leading_factor(job);
  extrapolation_.bound({least, *trusted, learners, members.steps}, early);
  round.agreement = track.agreement.next(job, track.sampled);
  if (round.agreement) extrapolation_.observe(*round.agreement, 1.0 / static_cast<double>(sampled_fragments_));
  const double sum = std::min(members.count / job.share, static_cast<double>(learners));
  const double factor = std::max(least, std::min(extrapolation_.factor(), sum));
  round.extrapolation = factor_ = factor;

  const double stable = stable_share(members);
  if (early) drop_momentum(job, learners, stable);
  extrapolate(job, factor, std::min(extrapolation_.bulk_factor(), sum), width_);
  if (early && pretrains()) set_rate_of_averaged(job, 1.0);
  if (early && track.damping.damp_averaged(job, reach_of(track, members))) {
    say_once("the preset shortens the first outer steps of some vectors or output layers, because the learners have undone them");
  }
  const RoundMotion motion{members.steps * job.share, members.strides.reported, job.outer.lr};
  if (early) make_up_for_first_rounds(job, round, track, motion.steps * members.strides.present(), sum);
  const bool may_look_ahead = early && stable == 1.0 && !(pretrains() && members.steps >= kHalfSwing);
  // The outer state holds the last round's merged pseudo-gradient, unless that round has failed or the weights were replaced.
  if (may_look_ahead && track.motion && track.version == job.previous->version) {
    look_ahead(job, *track.motion, motion, extrapolation_.share_of_lookahead() * lag);
  }
  track.motion = early ? std::optional(motion) : std::nullopt;
  track.version = job.next_version;
}

// Returns the share of the learners for which the early phase may lengthen its steps. The steps of SGD grow with the gradient, so with
// a momentum, a swing can ruin the model before Damping has measured it. Fragments count by their size, since a lone bias is always fast.
double Extrapolator::stable_share(const Members& members) const {
  if (!peak_.is_measured() || members.momentum == 0.0) return 1.0;
  if (!saw_first_rounds_) return 0.0;  // Later gradients are smaller, although the valley is as narrow.
  double elements = 0.0, squares = 0.0;
  for (const auto& [p, track] : tracks_) {
    const double size = track.longest_stride > 0.0 ? static_cast<double>(fragments_[p].contribution.numel) : 0.0;
    elements += size;
    squares += size * track.longest_stride * track.longest_stride;
  }
  const double speed = elements > 0.0 ? width_ * std::sqrt(squares / elements) : 0.0;
  return speed > settings().trust_radius ? settings().trust_radius / speed : 1.0;
}

Rebound::Reach Extrapolator::reach_of(const Track& track, const Members& members) const {
  return {.so_far = members.steps * track.longest_stride, .peak = members.steps * peak_.value(), .steps = members.steps};
}

void Extrapolator::warn_of_overshoot(const Segment& segment, const char* consequence, float fitted_gain) const {
  log(LogLevel::kWarning, "outer-step-diverges",
      fmt::format("the outer step keeps overshooting on '{0}', {1}. If the loss stays too high, lower the learning rate, or set "
                  "iso_gain = {2:.2g} for the whole model (--setting iso_gain={2:.2g})",
                  fragments_.layout()->tensors[segment.tensor].name, consequence, fitted_gain / 2));
}

// Returns the edge of the trust region, or nothing if the fitted values apply. Those are made for long runs at the rates of pretraining.
std::optional<double> Extrapolator::trusted_factor(Clock clock) {
  const double speed = width_ * peak_.value();
  const bool is_beyond = pretrains();
  if (!is_beyond && peak_.is_known()) return speed > 0.0 && sampled_fragments_ > 0 ? settings().trust_radius / speed : 1.0;
  left_early_phase_ = left_early_phase_ || peak_.has_long_warm_up();
  if (is_early(clock)) return 1.0;
  say_why_not(is_beyond ? "the learning rate is as high as in pretraining"
                        : "the learning rate is still rising, and no torch scheduler says how far");
  return std::nullopt;
}

void Extrapolator::say_why_not(const std::string& reason) { say_once("the preset does not lengthen the outer steps, because " + reason); }

void Extrapolator::say_once(const std::string& choice) {
  if (said_.insert(choice).second) log(LogLevel::kInfo, "preset-choice", choice);
}

// The first two rounds can be half of a short run. Later rounds that bear the sum add what those withheld, as fast as they agree.
void Extrapolator::make_up_for_first_rounds(MergeJob& job, const Round& round, Track& track, double distance, double sum) {
  constexpr double kPerAgreement = 3.0;
  const double factor = round.extrapolation.value_or(sum);
  if (job.previous->outer_steps < 2) track.withheld += std::max(0.0, sum - factor) * distance;
  if (factor < sum || distance == 0.0) return;
  const double added = std::clamp(kPerAgreement * round.agreement.value_or(0.0) * sum * distance, 0.0, track.withheld);
  track.withheld -= added;
  job.outer.lr *= static_cast<float>(1.0 + added / (sum * distance));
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
    all.strides.reported += weight * std::clamp(account.stride, 0.0, 1.0);
    all.strides.announced_peak += weight * std::clamp(account.peak_stride, 0.0, 1.0);
    all.strides.measured += weight * kFullOverUsualSpeed * member.norm / (root_of_size * steps);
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
  saw_first_rounds_ = false;
  tracks_.clear();
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    Track& track = tracks_[p];
    const std::vector<Segment>& segments = fragments_[p].contribution.segments;
    for (std::size_t i = 0; i < segments.size(); ++i) {
      if (is_extrapolated(layout.tensors[segments[i].tensor], settings())) track.sampled.push_back(i);
    }
    track.damping = Damping(segments, fragments_[p].iso);
    sampled_fragments_ += track.sampled.empty() ? 0 : 1;
  }
}

}  // namespace diloco::syncer_core
