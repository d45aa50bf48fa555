#include "diloco/core/syncer/merging.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <functional>
#include <numeric>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

void Merging::open_rounds(std::optional<Clock> clock, Seconds step) {
  pacer_.look_again();
  if (context().shutdown_at() || context().paused() || budget_.run_is_ending() || !fragments_.layout()) return;
  fitter_.follow(clock);
  if (sites_.awaits_starters()) return;
  const bool hurries = clock && hurry_for_joiners(*clock);
  const double faster = static_cast<double>(settings().sync_every) / fragments_.sync_every();
  // With an interval of two steps, all fragments must be in flight at once. The usual limit rests on measured round times, which the early
  // phase does not have yet.
  const bool all_at_once = (hurries || (fragments_.sync_every() <= 2 && faster > 1.0)) && settings().max_inflight == 0;
  const std::uint32_t limit =
      all_at_once ? fragments_.owned() : inflight_limit(settings(), fragments_.owned(), faster * round_s_.value_or(0.0), step);
  while (true) {
    FragmentSlot* earliest = nullptr;
    FragmentId p = 0;
    for (FragmentId i = 0; i < fragments_.size(); ++i) {
      FragmentSlot& slot = fragments_[i];
      if (!slot.state || slot.open_round != 0) continue;
      const bool due = clock && slot.due <= *clock && sessions_.enough_have(i);
      if (!due) {
        slot.due_since = 0.0;
        continue;
      }
      if (slot.due_since == 0.0) slot.due_since = now();
      if (!earliest || slot.due < earliest->due) earliest = &slot, p = i;
    }
    if (!earliest || rounds_.under_way() >= limit) return;
    if (!memory_.round_fits(p) || pacer_.links_delay(p)) return;
    Round& round = rounds_.add(p, settings().mode == Mode::kLockstep ? earliest->due : *clock, now());
    round.quorum = fragments_.quorum_of(p);
    if (earliest->opened_at > 0) rate_.say_pace(static_cast<double>(round.clock - earliest->opened_at), round_s_.value_or(0.0));
    earliest->opened_at = round.clock;
    // After a round that the links have delayed, its fragment's schedule starts from now. So all fragments are still synced equally often
    // when the links stretch the interval.
    const bool delayed = pacer_.has_delayed(earliest->due_since);
    earliest->due_since = 0.0;
    earliest->due = delayed ? round.clock + fragments_.sync_every() : fragments_.next_due_clock(p, round.clock);
    collector_.pull_contributors();
    rounds_.record_opening(round, round.pulled);
  }
}

// Only a round makes a half version, so those that a learner needs before its first step are due at once. Returns whether there are any.
bool Merging::hurry_for_joiners(Clock clock) {
  bool hurries = false;
  for (const Session& session : sessions_.live()) {
    if (session.pace.steps() > 0 || !session.catches_up() || !pacer_.catches_up_by_halves(session)) continue;
    for (const FragmentId p : session.publisher.held_back()) {
      FragmentSlot& slot = fragments_[p];
      if (!session.waits_for_whole(p) || slot.half.bytes || slot.open_round != 0) continue;
      hurries = true;
      if (slot.due <= clock) continue;
      slot.due = clock;
      record(nlohmann::json{{"event", "due"}, {"fragment", p}, {"clock", clock}});
    }
  }
  return hurries;
}

void Merging::open_on_arrival() {
  if (context().paused() || budget_.ended()) return;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_[p].state || fragments_[p].open_round != 0) continue;
    const Contribution* first = nullptr;
    for (const auto& [incarnation, account] : ledger_.accounts()) {
      const auto& held = account.mailbox[p];
      if (held && (!first || held->arrived < first->arrived)) first = &*held;
    }
    if (!first) continue;
    Round alone;
    alone.fragment = p;
    alone.only = first->incarnation;
    if (guard_.review(alone, memory_.scarce()) == 0) return open_on_arrival();  // it was refused, and another may be next
    Round& round = rounds_.add(p, first->begin.clock, first->arrived);
    round.quorum_at = now();
    round.only = first->incarnation;
    rounds_.record_opening(round, {first->learner});
    close_round(round, "arrival");
  }
}

void Merging::check_rounds(Seconds step) {
  std::vector<std::uint64_t> numbers;
  numbers.reserve(rounds_.size());
  for (const auto& [number, round] : rounds_.all()) numbers.push_back(number);
  for (const auto number : numbers) {
    Round* found = rounds_.find(number);
    if (!found || found->phase != RoundPhase::kCollecting) continue;
    Round& round = *found;
    RoundView view = rounds_.view_of(round);
    if (!round.quorum_at && has_quorum(view)) {
      round.quorum_at = now();
      xi_quorum_.add(now() - round.opened);
      const GraceWindow window = grace_window(settings(), step, xi_quorum_.value_or(0.0), publisher_.delivery_s());
      round.deadline = round.window_end = now() + window.seconds;
      round.capped = window.capped;
    }
    if (round.quorum_at && view.waited_for > 0 && pacer_.active()) pacer_.follow_uploads(round);
    view.deadline = round.deadline;
    view.capped = round.capped;
    const Decision decision = decide(view, settings(), now());
    const std::size_t members = decision.action == RoundAction::kClose ? guard_.review(round, memory_.scarce()) : 0;
    if (members == 0) continue;
    rounds_.lower_quorum(round, members);  // Otherwise one outlier could keep the round below its quorum for ever.
    close_round(round, decision.reason);
  }
}

void Merging::on_merge_done(const MergeDone& done) {
  const auto job = rounds_.end_job(done.job);
  if (!job) return;
  Round& round = rounds_.at(job->round);
  const FragmentId p = round.fragment;
  rate_.time_merge(round);
  if (round.members.front().begin.base.epoch != epoch()) {
    // The syncer's epoch has changed during the merge. Contributions from an earlier epoch are never merged.
    const std::vector<Contribution> members = round.members;
    collect_again(round);
    for (const auto& member : members) verdicts_.refuse_stale(member, "the epoch has changed");
    return;
  }
  if (!done.result.ok) {
    // The new weights would not be finite, so the old ones stay. Refuse the largest contribution, and collect again.
    const Contribution worst = round.members.at(done.result.largest_member);
    for (auto& member : round.members) {
      Account& account = ledger_.account(member.incarnation);
      auto& held = account.mailbox[p];
      if (member.incarnation != worst.incarnation && !held && !account.tombstoned) held = std::move(member);
    }
    collect_again(round);
    verdicts_.refuse(worst, DiscardReason::kNonfinite, "merging it would make the global weights infinite");
    return;
  }
  round.result = done.result;
  round.phase = RoundPhase::kPersisting;
  nlohmann::json members = nlohmann::json::array();
  for (std::size_t i = 0; i < round.members.size(); ++i) {
    const Contribution& member = round.members[i];
    Account& account = ledger_.account(member.incarnation);
    if (const std::uint64_t dropped = write_offs_.on_merged(account, member.begin)) warn_of_dropped_steps(member.learner, p, dropped);
    account.merged_to[p] = member.begin.to;
    account.merged_in[p] = round.result.next->version;
    account.merged_tokens += member.begin.to - member.begin.from;
    ledger_.count_tokens(account, member.begin.to);
    // A learner that has hardly moved would make every later update look too large, so its norm counts as at least one stride.
    const double one_stride = account.scaled_stride() * std::sqrt(static_cast<double>(fragments_[p].contribution.numel));
    fragments_[p].usual.merged(std::max(member.norm, one_stride), member.begin.c_steps);
    const auto& held = account.mailbox[p];
    if (held && held->begin.from < account.merged_to[p]) verdicts_.refuse_held(account, p, "part of it has just been merged");
    members.push_back({{"learner", member.learner},
                       {"incarnation", hex(member.incarnation)},
                       {"from", member.begin.from},
                       {"to", member.begin.to},
                       {"steps", member.begin.c_steps},
                       {"clock", member.begin.clock},
                       {"base", to_json(member.begin.base)},
                       {"weight", round.weights[i]},
                       {"norm", total_norm(member.norms)},
                       {"answer_s", member.arrived - member.asked}});
    if (member.parted) members.back()["parted"] = true;
    if (member.begin.coarseness > 0) members.back()["coarseness"] = member.begin.coarseness;
    if (member.discount != 1.0) members.back()["discount"] = member.discount;
    if (done.result.sums) members.back()["payload"] = hex(done.result.sums->payloads[i]);
  }
  nlohmann::json line{{"event", "merge"},
                      {"round", round.id},
                      {"fragment", p},
                      {"clock", round.clock},
                      {"version", to_json(round.result.next->version)},
                      {"members", members},
                      {"pulled", round.pulled},
                      {"reason", round.reason},
                      {"quorum_s", *round.quorum_at - round.opened},
                      {"wait_s", round.closed_at - *round.quorum_at},
                      {"grace_s", round.deadline.value_or(*round.quorum_at) - *round.quorum_at},
                      {"merge_s", now() - round.closed_at},
                      {"outer_lr", round.outer.lr},
                      {"share", round.share},
                      {"delta_norm", round.result.delta_norm}};
  fitter_.describe(round, line);
  if (round.coarseness > 0) line["coarseness"] = round.coarseness;
  if (round.as_sent) line["as_sent"] = true;
  if (round.result.half.bytes) line["half"] = true;
  add_sums(line, done.result.sums);
  record(line);
  publisher_.persist(p, {round.result.to_store, {}, round.clock, round.id});
}

void Merging::on_persisted(FragmentId p) {
  FragmentSlot& slot = fragments_[p];
  Round* found = rounds_.find(slot.open_round);
  if (!found || found->phase != RoundPhase::kPersisting) return;
  const Round& round = *found;
  if (settings().anchor == Anchor::kSyncer) slot.retained[slot.state->version] = slot.image.bytes;
  slot.change.reset();
  const bool follows = round.result.change.bytes && round.result.previous.epoch == epoch();
  if (follows) slot.change = {round.result.previous, round.result.change, round.coarseness};
  slot.state = round.result.next;
  // The epoch was raised while the version was being stored.
  if (slot.state->version.epoch != epoch()) slot.state = in_epoch(*slot.state, epoch());
  slot.image = round.result.image;
  slot.half = round.result.half;
  slot.own_weights.clear();
  slot.merged_here = true;
  slot.round = round.id;
  slot.clock = round.clock;
  ++rounds_merged_;
  count_members(round);
  round_s_.add(now() - round.opened);
  publisher_.time_delivery(p, round.closed_at);
  record(nlohmann::json{{"event", "published"}, {"round", round.id}, {"fragment", p}, {"version", to_json(slot.state->version)}});
  const std::uint64_t id = round.id;
  const Clock clock = round.clock;
  const Incarnation only = round.only;
  rounds_.erase(round);
  publisher_.publish(p, id, clock, only);
  publisher_.prune_retained(p);
}

void Merging::close_round(Round& round, const std::string& reason) {
  const FragmentId p = round.fragment;
  FragmentSlot& slot = fragments_[p];
  round.phase = RoundPhase::kMerging;
  round.closed_at = now();
  round.reason = reason;
  pacer_.note_who_keeps_up();
  count_missed(round);
  for (auto& [incarnation, account] : ledger_.accounts()) {
    if (!account.mailbox[p] || (round.only != 0 && incarnation != round.only) || round.left_out.contains(incarnation)) continue;
    round.members.push_back(std::move(*account.mailbox[p]));
    account.mailbox[p].reset();
  }
  std::sort(round.members.begin(), round.members.end(), [](const Contribution& a, const Contribution& b) {
    return std::tie(a.learner, a.incarnation) < std::tie(b.learner, b.incarnation);
  });

  MergeJob job = merge_job(settings(), slot, slot.state, slot.image.bytes);
  job.next_version = {epoch(), slot.state->version.n + 1};
  job.stored = options().keeps_state;
  round.weights.clear();
  for (auto& member : round.members) {
    member.discount = pacer_.discount_of(member);
    const double weight = member.discount * member_weight(settings(), member.begin.to - member.begin.from, member.begin.c_steps,
                                                          member.begin.base, slot.state->version);
    const auto base = slot.retained.find(member.begin.base);
    job.members.push_back(
        {member.learner, member.payload, weight, member.norms, base == slot.retained.end() ? nullptr : base->second, member.parted});
    round.weights.push_back(weight);
    // The learner is not asked again until it has adopted this version.
    ledger_.account(member.incarnation).merged_in[p] = job.next_version;
  }
  if (pacer_.active()) job.share = pacer_.share_of(round, std::accumulate(round.weights.begin(), round.weights.end(), 0.0));
  const std::optional<std::size_t> diverging = overshoot_.measure(job, round);
  fitter_.apply_to(job, round);
  if (diverging) overshoot_.report(job, *diverging);
  round.share = job.share;
  round.as_sent = job.as_sent = image_apart(job) && budget_.spent_with(round.members);
  if (!job.as_sent && pacer_.wants_half(p)) job.half = slot.half_layout;
  normalise(round.weights);
  warn_of_same_data(round);
  round.outer = job.outer;
  round.iso = job.iso;
  round.retraction = job.retraction;
  round.coarseness = job.coarseness = job.shadow ? fragments_.coarseness() : 0;
  emit(RunMerge{rounds_.start_job({p, round.id, {}}), std::move(job), round.fragment});
}

// Warns of a learner that has been too late for several rounds of a fragment in a row. Only the first such fragment of a learner is named.
void Merging::count_missed(const Round& round) {
  constexpr unsigned kSayAt = 3;
  constexpr double kPausedAfterSteps = 5.0;
  for (Session& session : sessions_.live()) {
    if (!round.pulled.contains(session.account->learner)) continue;
    unsigned& missed = session.merging.missed_[round.fragment];
    const bool downloads_the_model = session.link.joining() || session.link.first_weights_left() > 0 || session.catches_up();
    // With short steps, a learner that evaluates misses many rounds before it counts as stalled.
    const bool has_paused = now() >= session.pace.last_step() + kPausedAfterSteps * session.pace.step_s();
    missed = round.waiting.contains(session.id) && !downloads_the_model && !has_paused ? missed + 1 : 0;
    if (missed != kSayAt) continue;
    const auto late = std::ranges::count_if(session.merging.missed_, [](const auto& entry) { return entry.second >= kSayAt; });
    if (late > 1) continue;
    if (pacer_.lags(session)) {
      log(rate_.pace_level(), "learner-late",
          fmt::format("learner '{}' was too late for {} rounds of fragment {} in a row: its link is much slower than the "
                      "others'. Its work gets little weight, and is dropped when it is older than max_carry_steps; only "
                      "a faster link would let it help",
                      session.account->learner, missed, round.fragment));
      continue;
    }
    log(rate_.pace_level(), "learner-late",
        fmt::format("learner '{}' was too late for {} rounds of fragment {} in a row; what it sends is "
                    "merged in later ones ({} would help)",
                    session.account->learner, missed, round.fragment,
                    pacer_.active() && settings().grace_cap_s == 0.0 ? "a faster link, or shorter steps,"
                                                                     : "a longer grace window, or a faster link,"));
  }
}

// Every fragment shows the same loss, give or take an interval. Each further loss is named with the learner's total.
void Merging::warn_of_dropped_steps(const std::string& learner, FragmentId p, std::uint64_t steps) {
  Dropped& dropped = dropped_[learner];
  const std::uint64_t total = dropped.steps[p] += steps;
  if (total <= dropped.said + (settings().carry_limit_steps() / 2)) return;
  dropped.said = total;
  log(rate_.pace_level(), "work-dropped",
      fmt::format("in all, about {} steps of learner '{}' are not in the model, because they stayed unmerged for too long, as after an "
                  "outage",
                  total, learner));
}

void Merging::count_members(const Round& round) {
  constexpr double kWeight = 0.1;  // of one round in the moving average
  const auto is_member = [&](const std::string& id) { return std::ranges::binary_search(round.members, id, {}, &Contribution::learner); };
  auto missing = static_cast<std::uint64_t>(std::ranges::count_if(round.pulled, std::not_fn(is_member)));
  for (Session& session : sessions_.live()) {
    // With trigger = arrival a round expects only the one contribution that made it.
    if (round.only != 0 || session.pace.steps() == 0 || session.finish.announced() || !session.has(round.fragment)) continue;
    const bool member = is_member(session.account->learner);
    session.merging.in_rounds_ += kWeight * ((member ? 1.0 : 0.0) - session.merging.in_rounds_);
    missing += !member && !round.pulled.contains(session.account->learner);
  }
  completeness_.complete_rounds += missing == 0;
  completeness_.expected += round.members.size() + missing;
  completeness_.contributions += round.members.size();
}

void Merging::warn_of_same_data(const Round& round) {
  if (!fragments_.plan().is_large(round.fragment)) return;
  for (std::size_t i = 1; i < round.members.size() && !same_data_warned_; ++i) {
    double norm = 0.0;
    for (const double value : round.members[i].norms) norm += value;
    if (norm == 0.0 || round.members[i].norms != round.members[i - 1].norms) continue;
    // Equal norms prove nothing, because Adam's first step has the same norm on any data.
    if (std::ranges::equal(round.members[i].payload->bytes(), round.members[i - 1].payload->bytes())) {
      same_data_warned_ = true;
      log(LogLevel::kWarning, "same-data",
          fmt::format("learners '{}' and '{}' sent equal contributions: do they train on the same "
                      "data in the same order?",
                      round.members[i - 1].learner, round.members[i].learner));
    }
  }
}

// Reopens a round whose merge has failed. With trigger = arrival, the round has lost its only member, and is removed.
void Merging::collect_again(Round& round) {
  for (const auto& member : round.members) ledger_.account(member.incarnation).merged_in[round.fragment] = {};
  round.members.clear();
  round.weights.clear();
  round.phase = RoundPhase::kCollecting;
  round.quorum_at.reset();
  round.deadline.reset();
  round.pulled.clear();
  round.idle.clear();
  if (round.only != 0) rounds_.erase(round);
}

}  // namespace diloco::syncer_core
