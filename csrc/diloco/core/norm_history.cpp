#include "diloco/core/norm_history.h"

#include <algorithm>
#include <cmath>
#include <iterator>
#include <ranges>

namespace diloco {
namespace {

constexpr std::size_t kRemembered = 8;  // contributions of a learner to a fragment
constexpr std::size_t kFresh = 2;       // contributions that are too few to say what is usual
constexpr double kOutlier = 3.0;        // times the expected norm
constexpr double kAfterRest = 3.2;      // Adam's (1 - beta1) / sqrt(1 - beta2), times its full speed
constexpr double kClearlyLarger = 1.3;
constexpr unsigned kLasting = 3, kSettled = 4;  // rounds

// It takes the upper one of two values in doubt, and is 0 without values.
template <class Range, class Value = std::identity>
double quantile_of(const Range& range, double share, Value value = {}) {
  std::vector<double> values;
  std::ranges::transform(range, std::back_inserter(values), value);
  if (values.empty()) return 0.0;
  const auto at = values.begin() + static_cast<std::ptrdiff_t>(share * static_cast<double>(values.size()));
  std::ranges::nth_element(values, at);
  return *at;
}

double norm_as(const UpdateNorm& update, const UpdateNorm& like) { return update.norm() * update.scale_to(like); }

// Each contribution counts by its steps, or the many short ones from the start of a run would outvote the later ones.
double median_norm(const std::deque<UpdateNorm>& history, const UpdateNorm& like) {
  std::multimap<double, double> steps_by_norm;
  double to_middle = 0.0;
  for (const UpdateNorm& one : history) {
    steps_by_norm.emplace(norm_as(one, like), one.steps);
    to_middle += one.steps / 2.0;
  }
  for (const auto& [norm, steps] : steps_by_norm) {
    to_middle -= steps;
    if (to_middle < 0.0) return norm;
  }
  return 0.0;
}

// On gradients that are pure noise, an optimizer still moves a weight by about its stride times the root of the steps.
double resting_below(double stride, double steps) { return 0.2 * stride * std::sqrt(steps); }

bool ends_rest(const UpdateNorm& update, const UpdateNorm& earlier) {
  double numel = 0.0;
  for (const UpdateNorm::Tensor& tensor : earlier.tensors) numel += tensor.numel;
  const bool rested = earlier.norm() < resting_below(earlier.stride, earlier.steps) * std::sqrt(numel);
  return rested && update.norm() > kOutlier * norm_as(earlier, update);
}

}  // namespace

double UpdateNorm::norm() const {
  double squares = 0.0;
  for (const Tensor& tensor : tensors) squares += tensor.norm * tensor.norm;
  return std::sqrt(squares);
}

double UpdateNorm::moved(std::size_t tensor) const { return tensors[tensor].norm / std::sqrt(std::max(1.0, tensors[tensor].numel)); }

// A norm grows with the steps, at least like their root and at most in proportion. Even one step carries what the codec left behind.
// The noise of a smaller batch increases the norm of SGD's steps.
double UpdateNorm::scale_to(const UpdateNorm& other) const {
  const double more = other.steps / steps;
  return std::max({more, std::sqrt(more), 0.5}) * std::sqrt(std::max(1.0, tokens_per_step() / other.tokens_per_step())) *
         speed_up_to(other);
}

// A lower scale does not count, because the learner may have made most of its steps before it got that scale.
// A schedule may raise the learning rate at once, and some learner is the first to get there.
double UpdateNorm::speed_up_to(const UpdateNorm& other) const {
  constexpr double kRounding = 1.01;
  const bool is_scheduled = stride > 0.0 && other.stride <= kRounding * peak_stride * other.rate_scale;
  return std::max({1.0, other.rate_scale / rate_scale, is_scheduled ? other.stride / stride : 0.0});
}

// In a linear warm-up the last norm is up to twice the median. Faster growth does not become usual.
double NormHistory::Track::usual(const UpdateNorm& like) const {
  if (accepted.empty()) return 0.0;
  const double median = median_norm(accepted, like);
  return std::clamp(norm_as(accepted.front(), like), median, 2.0 * median);
}

// A learner whose peers have just left is still compared with them, unless they may have left during a warm-up. Any other learner that is
// alone may have changed on purpose, and no peer can confirm that. So its change is accepted if its learning rate explains it or could do
// so, and if the change returns after a rejection.
bool NormHistory::Track::compares_with(const Track& gone) const {
  const bool was_warm = gone.accepted.size() >= kFresh && gone.latest.rate <= gone.accepted.back().rate;
  if (had_company && was_warm && gone.absent <= kRemembered) return true;
  if (rejected_to && latest.from >= *rejected_to) return false;
  if (latest.rate == 0.0 && !accepted_rate) return false;
  return latest.rate <= 2.0 * std::max(accepted_rate.value_or(0.0), gone.latest.rate);
}

void NormHistory::note(FragmentId p, Incarnation learner, UpdateNorm update) {
  auto& tracks = fragments_[p].by_learner;
  const double announced = update.peak_stride;
  // A run that lost its first learner may have begun anew with another model.
  if (!tracks.empty() && tracks.begin()->second.latest.tensors.size() != update.tensors.size()) tracks.clear();
  // A learner's own peak learning rate may be the mistake, so the lowest peak of all learners counts.
  for (const auto& [other, track] : tracks) {
    if (other != learner) update.peak_stride = std::min(update.peak_stride, track.announced_stride);
  }
  Track& own = tracks[learner];
  own.announced_stride = announced;
  own.latest = std::move(update);
  const auto is_company = [&](Incarnation other) { return other != learner && connected_(other); };
  own.had_company = own.had_company || std::ranges::any_of(std::views::keys(tracks), is_company);
}

double NormHistory::excess(FragmentId p, Incarnation learner) const {
  const Track& own = fragments_.at(p).by_learner.at(learner);
  const UpdateNorm& update = own.latest;
  // The first steps at a wrong learning rate must not be taken for a warm-up, or the next ones would be accepted.
  const double usual = update.stride > credible_stride(p, own) ? median_norm(own.accepted, update) : own.usual(update);
  const double norm = update.norm();
  if (norm <= kOutlier * usual) return 0.0;

  const std::vector<const Track*> peers = peers_of(p, own);
  const auto of_peer = [&](const Track* peer) { return std::max(norm_as(peer->latest, update), peer->usual(update)); };
  const double expected = std::max(usual, quantile_of(peers, 0.5, of_peer));
  if (peers.empty() || expected == 0.0 || norm <= kOutlier * expected) return 0.0;
  return beyond_reach(p, learner) > kOutlier * expected ? norm / expected : 0.0;
}

// Adam divides a gradient by its own size, so the stride bounds a spike, however little the tensor usually moves.
std::optional<std::uint32_t> NormHistory::spike_in(FragmentId p, Incarnation learner) const {
  constexpr double kMomentumSteps = 10.0;  // Adam's 1 / (1 - beta1)
  const Track& own = fragments_.at(p).by_learner.at(learner);
  const UpdateNorm& update = own.latest;
  if (update.tensors.empty() || update.stride > credible_stride(p, own)) return std::nullopt;
  const double reach = kAfterRest * update.stride * std::min(update.steps, kMomentumSteps);
  for (std::size_t i = 0; i < update.tensors.size(); ++i) {
    if (update.moved(i) > reach) return std::nullopt;
  }
  return std::ranges::max(update.tensors, {}, &UpdateNorm::Tensor::norm).index;
}

void NormHistory::accept(FragmentId p, Incarnation learner, bool burst) {
  Track& own = fragments_.at(p).by_learner.at(learner);
  own.above = stays_above(p, own) ? own.above + 1 : 0;
  own.accepted.push_front(own.latest);
  if (own.accepted.size() > kRemembered) own.accepted.pop_back();
  own.burst = burst;
  own.spike_in = burst ? spike_in(p, learner) : std::nullopt;
  own.accepted_rate = own.latest.rate;
  if (own.accepted.size() > kFresh) own.rejected_to.reset();
}

void NormHistory::reject(FragmentId p, Incarnation learner) {
  // A survivor whose work is refused ends no round, and would be compared with its former peers for ever.
  for (auto& [other, track] : fragments_.at(p).by_learner) track.absent += connected_(other) ? 0 : 1;
  const std::uint64_t to = fragments_.at(p).by_learner.at(learner).latest.to;
  for (Tracks& tracks : std::views::values(fragments_)) {
    const auto own = tracks.by_learner.find(learner);
    if (own != tracks.by_learner.end() && !own->second.rejected_to) own->second.rejected_to = to;
  }
}

void NormHistory::end_round(FragmentId p) {
  Tracks& tracks = fragments_[p];
  ++tracks.rounds;
  for (auto& [learner, track] : tracks.by_learner) track.absent = connected_(learner) ? 0 : track.absent + 1;
  while (tracks.by_learner.size() > 2) {
    const auto oldest = std::ranges::max_element(tracks.by_learner, {}, [](const auto& entry) { return entry.second.absent; });
    if (oldest->second.absent <= kRemembered) break;
    tracks.by_learner.erase(oldest);
  }
}

void NormHistory::restart(Incarnation learner) {
  for (auto& [p, tracks] : fragments_) {
    if (const auto own = tracks.by_learner.find(learner); own != tracks.by_learner.end()) own->second.accepted.clear();
  }
}

bool NormHistory::bursts_beside(FragmentId p, Incarnation learner) const {
  const std::optional<std::uint32_t> spike = spike_in(p, learner);
  return std::ranges::any_of(fragments_, [&](const auto& entry) {
    const auto own = entry.second.by_learner.find(learner);
    return entry.first != p && own != entry.second.by_learner.end() && own->second.burst && !(spike && spike == own->second.spike_in);
  });
}

bool NormHistory::settled(FragmentId p) const { return fragments_.at(p).rounds >= kSettled; }

bool NormHistory::strays(FragmentId p, Incarnation learner) const {
  if (fragments_.at(p).by_learner.at(learner).above < kLasting) return false;
  const auto lasting = std::ranges::count_if(std::views::values(fragments_), [&](const Tracks& tracks) {
    const auto own = tracks.by_learner.find(learner);
    return own != tracks.by_learner.end() && own->second.above >= kLasting;
  });
  return 2 * lasting > std::ssize(fragments_);
}

// Learners that have left stand in when no other is here.
std::vector<const NormHistory::Track*> NormHistory::peers_of(FragmentId p, const Track& own) const {
  std::vector<const Track*> here, gone;
  for (const auto& [learner, track] : fragments_.at(p).by_learner) {
    if (&track != &own) (connected_(learner) ? here : gone).push_back(&track);
  }
  std::erase_if(gone, [&](const Track* track) { return !own.compares_with(*track); });
  return here.empty() ? gone : here;
}

// It has to begin with a jump, since a learner with another batch or schedule may always have been above the others. The contribution
// before the last is the measure for that, because the last may hold the first steps of the fault.
bool NormHistory::stays_above(FragmentId p, Track& own) const {
  const UpdateNorm& update = own.latest;
  const double bound = update.norm() / kClearlyLarger;
  if (own.above == 0 && (own.accepted.size() < kRemembered || norm_as(own.accepted[1], update) >= bound)) return false;
  const std::vector<const Track*> peers = peers_of(p, own);
  if (own.above == 0) {
    if (std::ranges::any_of(own.accepted, [&](const UpdateNorm& one) { return ends_rest(update, one); })) return false;
    const auto before = [&](const Track* one) { return one->accepted.size() < kRemembered ? 0.0 : norm_as(one->accepted[1], update); };
    const double others_before = quantile_of(peers, 0.5, before);
    if (others_before == 0.0) return false;
    own.lead = std::max(1.0, before(&own) / others_before);
  }
  const double others = quantile_of(peers, 0.5, [&](const Track* peer) { return norm_as(peer->latest, update); });
  return others > 0.0 && own.lead * others < bound;
}

// For each tensor, a quantile of how far it moved in the accepted contributions. Until there are any, the others' newest stand in.
std::vector<double> NormHistory::movement(const Tracks& tracks, Incarnation judged, const UpdateNorm& like, double share) {
  std::vector<const UpdateNorm*> all, newest;
  for (const auto& [learner, track] : tracks.by_learner) {
    for (const UpdateNorm& one : track.accepted) all.push_back(&one);
    if (learner != judged) newest.push_back(&track.latest);
  }
  if (all.empty()) all = newest;
  std::vector<double> moved(all.empty() ? 0 : all.front()->tensors.size());
  for (std::size_t i = 0; i < moved.size(); ++i) {
    moved[i] = quantile_of(all, share, [&](const UpdateNorm* one) { return one->scale_to(like) * one->moved(i); });
  }
  return moved;
}

// A learner's own learning rate may be the mistake, so it cannot justify a large norm.
double NormHistory::credible_stride(FragmentId p, const Track& own) const {
  const auto stride_of = [&](const Track* peer) { return peer->latest.stride * peer->latest.speed_up_to(own.latest); };
  const double of_others = quantile_of(peers_of(p, own), 0.5, stride_of);
  return own.latest.stride <= 2.0 * of_others ? own.latest.stride : of_others;
}

// Only a tensor that has moved steadily can be judged by its past. Any other may have moved as far as the optimizer reaches. This is
// the norm without those that stayed within that reach.
double NormHistory::beyond_reach(FragmentId p, Incarnation learner) const {
  constexpr double kFullSpeed = 6.0, kResting = 0.3;  // times the movement of the model's busy tensors
  constexpr double kTiny = 32.0;                      // the norm of fewer elements is mostly chance
  const Tracks& tracks = fragments_.at(p);
  const Track& own = tracks.by_learner.at(learner);
  UpdateNorm update = own.latest;

  std::vector<double> of_all;
  for (const Tracks& each : std::views::values(fragments_)) {
    std::ranges::copy(movement(each, learner, update, 0.5), std::back_inserter(of_all));
  }
  const double busy = quantile_of(of_all, 0.9);
  const double stride = credible_stride(p, own);

  const std::vector<double> often = movement(tracks, learner, update, 0.25);
  for (std::size_t i = 0; i < often.size(); ++i) {
    const auto rested = [i](const UpdateNorm& one) { return one.moved(i) < resting_below(one.stride, one.steps); };
    const bool erratic = update.tensors[i].numel < kTiny || often[i] < std::max(kResting * busy, resting_below(stride, update.steps)) ||
                         std::ranges::any_of(own.accepted, rested);
    if (!erratic && own.accepted.size() >= kFresh) continue;
    const double reach = std::max(stride * update.steps, kFullSpeed * std::max(busy, often[i])) * (erratic ? kAfterRest : 1.0);
    if (update.moved(i) <= reach) update.tensors[i].norm = 0.0;
  }
  return update.norm();
}

}  // namespace diloco
