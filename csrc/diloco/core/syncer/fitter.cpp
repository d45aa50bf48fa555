#include "diloco/core/syncer/fitter.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <utility>
#include <vector>

#include "diloco/base/amounts.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

void Fitter::take_up(const SavedRun& run) {
  const auto records = nlohmann::json::parse(run.data, nullptr, false);
  if (records.contains("rule")) recall(records["rule"].dump());
}

void Fitter::recall(const std::string& text) {
  std::optional<rule::StoredState> other = settings().fit ? rule::decode(text) : std::nullopt;
  if (!other) return;
  rule::RuleState state = rule::newer_of(stored_, *other);
  if (!rule::scales_inner(settings())) state.inner = {};
  stored_.revision = std::max(stored_.revision, other->revision);
  keep(std::move(state));
}

void Fitter::follow(std::optional<Clock> clock) {
  if (!settings().fit || (clock == run_.clock && clock != 0)) return;
  if (clock) return plan(*clock);
  Clock latest = context().progress().clock;
  for (const Session& session : sessions_.live()) latest = std::max(latest, session.pace.clock());
  if (latest == 0) plan(0);  // The first step needs its scale too.
}

void Fitter::apply_to(MergeJob& job, Round& round) {
  if (!settings().fit) return;
  plan(std::max(run_.clock, round.clock));  // A command may have set a value since the round opened.
  auto [outer, state] = rule::step(settings(), run_, measure_round(job, round), stored_.state);
  keep(std::move(state));
  job.share = outer.share;
  job.outer.lr = static_cast<float>(outer.lr);
  job.outer.momentum = static_cast<float>(outer.momentum);
  job.retraction = static_cast<float>(outer.retraction);
  job.iso.gain = static_cast<float>(outer.gain);
  job.iso.floor = static_cast<float>(outer.floor);
  job.iso.table_gain = static_cast<float>(outer.table_gain);
  job.iso.table_floor = static_cast<float>(outer.table_floor);
  round.extrapolation = extrapolation_ = outer.extrapolation;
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
  add("retraction", round.retraction, 0.0F);
  if (round.extrapolation) line["extrapolation"] = *round.extrapolation;
  if (round.agreement) line["agreement"] = *round.agreement;
}

std::map<std::string, std::string> Fitter::values() const {
  return settings().fit ? rule::fitted_values(settings(), run_, stored_.state) : std::map<std::string, std::string>();
}

std::uint32_t Fitter::sync_every() const { return rule::sync_every(settings(), stored_.state); }

void Fitter::plan(Clock clock) {
  measure_model();
  run_ = measure_run(clock);
  auto [interval, state] = rule::plan(settings(), run_, stored_.state);
  keep(std::move(state));
  record_values();
  // The deltas must leave room on a slow link for the fragments that its learner has missed.
  const auto needs_room = [this](const Session& one) { return one.catches_up() && pacer_.catches_up_by_halves(one); };
  const bool is_tight = std::ranges::any_of(sessions_.live(), needs_room);
  fragments_.set_coarseness(is_tight ? rule::coarsest_down(settings()) : stored_.state.coarse_down);
  const Traffic model = pacer_.traffic_per_sync(0, 0);
  for (Session& session : sessions_.live()) {
    // A link that is not timed yet is taken to need two rounds.
    const double steps =
        pacer_.awaits_timing(session) ? 2.0 * stored_.state.round_steps : in_steps(model.up_s(pacer_.expected_cost(session)));
    session.coarseness = rule::uplink_coarseness(settings(), stored_.state, steps);
  }
  if (interval == fragments_.sync_every()) return;
  fragments_.set_sync_every(interval);
  const Clock due_by = std::max<Clock>(clock, 1) + interval - 1;
  for (FragmentSlot& slot : fragments_) slot.due = std::min(slot.due, due_by);
  record(nlohmann::json{{"event", "interval"}, {"sync_every", interval}, {"due_by", due_by}});
}

void Fitter::keep(rule::RuleState state) {
  if (state == stored_.state) return;
  stored_ = {std::move(state), stored_.revision + 1};
  context().set_inner_scale(stored_.state.inner);
  context().set_rule_state(rule::encode(stored_));
}

// Records the fitted settings in the event log if they have changed. The outer step changes with every learner that joins, so its changes
// appear only there.
void Fitter::record_values() {
  const auto before = std::exchange(recorded_, values());
  if (before == recorded_) return;
  const rule::RuleState& state = stored_.state;
  record(nlohmann::json{{"event", "fit"},
                        {"settings", recorded_},
                        {"learners", state.learners},
                        {"orthogonal", state.orthogonal},
                        {"up_steps", run_.up_steps},
                        {"down_steps", run_.down_steps},
                        {"merge_steps", run_.merge_steps},
                        {"interval", state.round_steps}});
  std::vector<std::string> changes;
  for (const char* name : {"sync_every", "wire_bits", "downlink_bits"}) {
    const auto value = recorded_.find(name);
    if (value == recorded_.end() || value->second == (before.contains(name) ? before.at(name) : settings().get(name))) continue;
    changes.push_back(fmt::format("{} = {}", name, value->second));
  }
  if (changes.empty()) return;
  log(LogLevel::kInfo, "preset-choice",
      fmt::format("the preset now uses {}, for {}{}", fmt::join(changes, ", "),
                  state.learners > 0 ? count_text(state.learners, "learner") : "learners that are starting",
                  state.orthogonal ? " with Muon or a relative" : ""));
}

// A model only grows, and its tensors are too many to look at in every step.
void Fitter::measure_model() {
  const Layout& layout = *fragments_.layout();
  if (std::exchange(measured_tensors_, layout.tensors.size()) == layout.tensors.size()) return;
  run_.width = rule::width_of(layout, settings());
}

double Fitter::in_steps(Seconds time) {
  constexpr Seconds kShortestS = 0.5;  // A shorter time says more about the scheduler than about the link.
  return pacer_.step_s() > 0.0 && time >= kShortestS ? time / pacer_.step_s() : 0.0;
}

rule::RunFacts Fitter::measure_run(Clock clock) {
  rule::RunFacts run{.clock = clock, .now = now(), .width = run_.width};
  run.merge_steps = in_steps(rate_.merge_s_per_sync());

  const Traffic model = pacer_.traffic_per_sync(0, 0);
  Traffic whole;
  double elements = 0.0, squares = 0.0;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    whole.down += fragments_[p].image_layout.bytes;
    elements += static_cast<double>(fragments_[p].contribution.numel);
    if (speeds_.contains(p)) squares += speeds_[p] * speeds_[p];
  }
  if (elements > 0.0 && speeds_.size() >= fragments_.owned()) run.speed = std::sqrt(squares / elements);

  std::vector<rule::SeenLearner> learners;
  for (const Session& session : sessions_.live()) {
    const Account& account = *session.account;
    // After the weights, a learner with an optimizer may download a donor's state.
    const bool has_optimizer = session.source == Source::kOptimizer || session.source == Source::kLaunchedOptimizer;
    if (session.starts_late() && (session.catches_up() || has_optimizer) && pacer_.catches_up_first(session)) {
      run.joining_steps = std::max(run.joining_steps, in_steps(whole.down_s(session.link.cost())));
    }
    learners.push_back({.has_stepped = session.pace.steps() > 0,
                        .lags = pacer_.lags(session),
                        .momentum = account.momentum,
                        .orthogonal = account.orthogonal,
                        .stride = account.stride,
                        .peak_stride = account.peak_stride});
    // No later round makes up for a coarse last delta, so the links of learners that have finished do not count.
    if (!sessions_.makes_steps(session) || !pacer_.sets_pace(session)) continue;
    LinkCost cost = pacer_.expected_cost(session);
    if (session.link.cost().down == 0.0) cost.down = cost.up;  // It is the best guess.
    run.up_steps = std::max(run.up_steps, in_steps(model.up_s(cost)));
    run.down_steps = std::max(run.down_steps, in_steps(model.down_s(cost)));
  }
  return rule::with_learners(run, learners);
}

rule::RoundFacts Fitter::measure_round(const MergeJob& job, const Round& round) {
  const FragmentId p = round.fragment;
  std::vector<rule::SeenMember> members;
  for (const Contribution& member : round.members) {
    const Account& account = ledger_.account(member.incarnation);
    members.push_back({.weight = round.weights[members.size()],
                       .norm = member.norm,
                       .steps = member.begin.c_steps,
                       .rate_scale = account.rate_scale,
                       .has_momentum = account.momentum != 0.0,
                       .scalable = account.scalable,
                       .finished = account.finished,
                       .resumed = account.resumed});
  }
  rule::SeenRound seen{.fragment = p,
                       .clock = round.clock,
                       .outer_steps = job.previous->outer_steps,
                       .share = job.share,
                       .agreement = round.agreement,
                       .members = members,
                       .uptime = context().uptime()};
  for (const Session& session : sessions_.live()) {
    const Account& account = *session.account;
    const auto has_more = [&](std::uint64_t merged) { return session.has(p) && !account.finished && account.tokens > merged; };
    const auto member = std::ranges::find(round.members, account.incarnation, &Contribution::incarnation);
    ++seen.connected;
    if (member == round.members.end()) {
      seen.others_with_more += session.has(p) && has_more(account.merged_to[p]);
    } else {
      rule::SeenMember& same = members[static_cast<std::size_t>(member - round.members.begin())];
      same.makes_steps = sessions_.makes_steps(session);
      same.has_more = has_more(member->begin.to);
    }
  }
  seen.knows_others = seen.connected > 1 || ledger_.knows_other_than(round.members.front().learner);
  if (const auto speed = rule::speed_of(members)) speeds_[p] = *speed;
  return rule::facts_of(settings(), stored_.state, seen, pacer_.active() ? last_steps_[p].sharing(seen) : 0);
}

}  // namespace diloco::syncer_core
