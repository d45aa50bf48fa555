#include "diloco/core/syncer/fitter.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <limits>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/codec/codec.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {
namespace {

// The steps of a round of all learners that is as noisy as this one. After an outage, the few who are back first bring long updates,
// and nobody averages their noise away. A member with hardly any weight does not change that.
std::uint64_t steps_as_if_complete(const Settings& settings, const RunTraits& run, const MergeJob& job, const Round& round) {
  constexpr double kNegligible = 0.05;  // of the largest weight
  const double least = kNegligible * std::ranges::max(round.weights);
  std::uint64_t steps = std::numeric_limits<std::uint64_t>::max();
  double members = 0.0;
  for (std::size_t i = 0; i < round.members.size(); ++i) {
    if (round.weights[i] < least) continue;
    steps = std::min(steps, round.members[i].begin.c_steps);
    ++members;
  }
  const double scheduled = std::max({static_cast<double>(settings.sync_every), run.up_steps, run.down_steps, run.merge_steps});
  const double noisier = job.share * job.share * static_cast<double>(run.learners) / members;
  if (static_cast<double>(steps) <= 2.0 * scheduled || noisier <= 1.0) return steps;
  return static_cast<std::uint64_t>(std::min(noisier * static_cast<double>(steps), 0x1p63));
}

}  // namespace

void Fitter::follow(Clock clock) {
  const double m = settings().scale_inner && extrapolates(settings()) ? std::max(1.0, static_cast<double>(sessions_.live_count())) : 1.0;
  context().set_inner_scale({std::cbrt(m), std::sqrt(m), 1.0 / m});
  if (!settings().fit || std::exchange(followed_, clock) == clock) return;
  std::uint32_t interval = fit_.sync_every;
  const auto has_optimizer = [](const Session& session) { return session.account->momentum.has_value(); };
  if (extrapolator_.is_early(clock) && extrapolates(settings()) && is_fitted(settings(), "sync_every") &&
      std::ranges::any_of(sessions_.live(), has_optimizer)) {
    const RunTraits run = measure();
    interval = early_interval(clock, std::max({run.up_steps, run.down_steps, run.merge_steps}), interval);
  }
  if (interval == fragments_.sync_every()) return;
  fragments_.set_sync_every(interval);
  const Clock due_by = clock + interval - 1;
  for (FragmentSlot& slot : fragments_) slot.due = std::min(slot.due, due_by);
  record(nlohmann::json{{"event", "interval"}, {"sync_every", interval}, {"due_by", due_by}});
}

void Fitter::before_round(FragmentId p) {
  if (!settings().fit) return;
  if (rounds_left_ == 0) {
    rounds_left_ = fragments_.owned();
    run_ = steady_.next(measure(), now());
  }
  --rounds_left_;
  choose();
  const bool may_narrow = (fit_.narrow_up || fit_.narrow_down) && !has_mask(p);
  fragments_[p].narrow_up = may_narrow && fit_.narrow_up;
  fragments_[p].narrow_down = may_narrow && fit_.narrow_down;
}

void Fitter::apply_to(MergeJob& job, Round& round) {
  if (!settings().fit) return;
  choose();  // an order may have set a value since the round opened
  job.outer.lr = static_cast<float>(fit_.outer_lr);
  job.outer.momentum = static_cast<float>(fit_.outer_momentum);
  job.iso.gain = static_cast<float>(fit_.iso_gain);
  const std::size_t sharing = learners_of_last_step(round);
  if (sharing > 0) job.share = std::min(job.share, static_cast<double>(round.members.size()) / static_cast<double>(sharing));
  const double shortened = long_round_factor(settings(), run_, steps_as_if_complete(settings(), run_, job, round));
  job.share *= shortened;
  const auto learners = std::ranges::count_if(sessions_.live(), [](const Session& session) { return session.pace.steps() > 0; });
  extrapolator_.apply_to(job, round,
                         {.learners = std::max<std::size_t>(learners, sharing),
                          .is_alone = is_alone(round, sharing),
                          .is_long = shortened < 1.0,
                          .of_many = fit_.many,
                          .has_muon = run_.orthogonal});
  if (sharing > 0 && extrapolates(settings())) {  // They also share what the old momentum adds to Nesterov's step.
    job.retraction += static_cast<float>(1.0 - job.share) * job.outer.lr * job.outer.momentum * job.outer.momentum;
  }
  const FragmentSlot& slot = fragments_[round.fragment];
  if (job.shadow) job.change = slot.change_as(slot.narrow_down);
}

// The first learner to find a restarted syncer is not alone, because the others may be on their way.
bool Fitter::is_alone(const Round& round, std::size_t sharing) {
  if (std::max({round.members.size(), sharing, run_.learners}) > 1 || std::ranges::distance(sessions_.live()) > 1) return false;
  return context().uptime() >= SteadyTraits::kRestartS || !ledger_.knows_other_than(round.members.front().learner);
}

// Learners that pause before they finish, as for an evaluation, are merged one after the other. Their updates all began at the same
// weights, so they share one outer step. Returns how many do, or 0 for any other round.
std::size_t Fitter::learners_of_last_step(const Round& round) {
  const FragmentId p = round.fragment;
  const auto has_finished = [this](const Contribution& member) { return ledger_.account(member.incarnation).finished; };
  std::size_t& sharing = sharing_last_step_[p];
  if (!pacer_.active() || !std::ranges::all_of(round.members, has_finished)) return sharing = 0;
  const std::size_t to_come = std::ranges::count_if(sessions_.live(), [p](const Session& one) {
    return one.has(p) && !one.account->finished && one.account->tokens > one.account->merged_to[p];
  });
  if (to_come == 0) return std::exchange(sharing, 0);
  return sharing = std::max(sharing, round.members.size() + to_come);
}

void Fitter::describe(const Round& round, nlohmann::json& line) const {
  const auto add = [&line](const char* name, float used, float usual) {
    if (used != usual) line[name] = used;
  };
  const IsoPlan& iso = fragments_[round.fragment].iso;
  add("outer_momentum", round.outer.momentum, outer_options(settings()).momentum);
  add("iso_gain", round.iso.gain, iso.gain);
  add("iso_floor", round.iso.floor, iso.floor);
  add("table_gain", round.iso.table_gain, iso.table_gain);
  add("table_floor", round.iso.table_floor, iso.table_floor);
  add("lookahead", round.lookahead, 0.0F);
  add("retraction", round.retraction, 0.0F);
  if (round.extrapolation) line["extrapolation"] = *round.extrapolation;
  if (round.agreement) line["agreement"] = *round.agreement;
}

bool Fitter::has_16_bits() const {
  const auto is_short = [](const TensorSpec& tensor) { return !tensor.buffer && precision_of(tensor.dtype) != kernels::Precision::kF32; };
  return fragments_.layout() && std::ranges::any_of(fragments_.layout()->tensors, is_short);
}

RunTraits Fitter::measure() {
  constexpr Seconds kShortestS = 0.5;  // a shorter time says more about the scheduler than about the link
  const Seconds step = pacer_.step_s();
  const auto in_steps = [step](Seconds time) { return step > 0.0 && time >= kShortestS ? time / step : 0.0; };
  Traffic model;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    model.up += fragments_[p].contribution.bytes;
    model.down += fragments_[p].change_layout.bytes;
  }
  RunTraits run{.merge_steps = in_steps(rate_.merge_s_per_sync()), .interval = rate_.effective_sync_every()};
  run.pretrains = extrapolates(settings()) && extrapolator_.pretrains();
  run.has_16_bits = has_16_bits();
  std::size_t orthogonal = 0;
  for (const Session& session : sessions_.live()) {
    if (session.pace.steps() == 0) continue;
    ++run.learners;
    orthogonal += session.account->orthogonal;
    if (!pacer_.sets_pace(session)) continue;
    run.up_steps = std::max(run.up_steps, in_steps(model.up_s(session.link.cost())));
    run.down_steps = std::max(run.down_steps, in_steps(model.down_s(session.link.cost())));
  }
  run.orthogonal = orthogonal > 0 && 2 * orthogonal >= run.learners;
  return run;
}

void Fitter::choose() {
  const Fit before = std::exchange(fit_, fit_.next(settings(), run_));
  if (fit_.sync_every != before.sync_every) {
    if (fragments_.sync_every() == before.sync_every) fragments_.set_sync_every(fit_.sync_every);  // or the early phase has a shorter one
    run_.interval = fit_.sync_every;  // what was measured was the other schedule
  }
  if (values() == recorded_) return;
  recorded_ = values();
  record(nlohmann::json{{"event", "fit"},
                        {"settings", recorded_},
                        {"learners", run_.learners},
                        {"orthogonal", run_.orthogonal},
                        {"up_steps", run_.up_steps},
                        {"down_steps", run_.down_steps},
                        {"merge_steps", run_.merge_steps},
                        {"interval", fit_.interval}});
  std::vector<std::string> changes;
  for (const auto& [name, value] : before.to_map(settings())) {
    if (recorded_.at(name) != value) changes.push_back(fmt::format("{} = {}", name, recorded_.at(name)));
  }
  if (changes.empty()) return;
  log(LogLevel::kInfo, "preset-choice",
      fmt::format("the preset now uses {}, for {}{} and a sync every {:.0f} steps", fmt::join(changes, ", "),
                  run_.learners > 0 ? count_text(run_.learners, "learner") : "learners that are starting",
                  run_.orthogonal ? " with Muon or a relative" : "", fit_.interval));
}

// The narrow codec cannot send a zero beside other values, so it would move weights that the learners hold fixed. Those have no momentum,
// or without an outer state are taken to be the zeros.
bool Fitter::has_mask(FragmentId p) {
  constexpr std::uint64_t kPairs = 512, kOneIn = 20, kStride = 2654435761, kSureAfter = 4;
  const FragmentState& state = *fragments_[p].state;
  if (state.outer_steps == 0) return true;  // nothing is known yet
  for (const Segment& segment : fragments_[p].narrow_contribution.segments) {
    if (segment.codec != kNarrowCodec || segment.numel < 2) continue;
    const float* values = (state.outer_state ? state.outer_state : state.theta)->f32() + segment.element_offset;
    std::uint64_t edges = 0;
    for (std::uint64_t i = 0; i < kPairs; ++i) {
      const std::uint64_t at = i * kStride % (segment.numel - 1);
      edges += (values[at] == 0.0F) != (values[at + 1] == 0.0F);
    }
    if (edges * kOneIn < kPairs) continue;
    if (state.outer_steps >= kSureAfter && !std::exchange(said_mask_, true)) {
      log(LogLevel::kInfo, fmt::format("fragments with a sparsity mask, as on '{}', stay in int4, because int2 would not keep it",
                                       fragments_.layout()->tensors[segment.tensor].name));
    }
    return true;
  }
  return false;
}

}  // namespace diloco::syncer_core
