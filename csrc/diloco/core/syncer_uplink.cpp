// From PULL to mailbox: whom to ask, what arrives, and whether it may count.
#include <algorithm>
#include <cmath>
#include <memory>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

// Everybody with work contributes, however far behind its clock is: asking for clock >= t starves every learner slower
// than the K-th fastest for ever.
bool SyncerCore::Impl::eligible(const Session& session, FragmentId p, Clock clock) const {
  if (session.control == 0 || !session.whole || !session.has(p) || session.pulled[p]) return false;
  if (session.rest && !session.rest->contains(p)) return false;  // it makes no more steps, and has brought everything
  const Account& account = *session.account;
  const Version adopted = session.adopted[p];
  if (adopted.epoch != epoch || adopted < account.merged_in[p] || too_stale(adopted, p)) return false;
  // In lockstep who is ahead of a round (late weights, a restart) and has no work left makes a step for it: it may hold for
  // another round, which waits for one who holds for this one.
  const bool ahead = settings.mode == Mode::kLockstep && session.steps > 0 && session.clock >= clock;
  if (account.tokens <= account.merged_to[p] && !ahead) return false;
  // Its last answer is being screened: a learner keeps two sent copies, one that may lie here and one that may replace it.
  for (const auto& [job, info] : jobs) {
    if (info.fragment == p && info.contribution.incarnation == account.incarnation) return false;
  }
  // Work that overwriting threw away after it was sent is not part of a newer copy: merge what lies here first.
  // In lockstep nobody makes more than what is held while the round is open, but who finishes brings its steps of overlap.
  const auto& held = account.mailbox[p];
  if (held && settings.mode == Mode::kLockstep && !session.rest) return false;
  // A newer copy would waste the upload that is here, on a link that was too slow for it.
  if (held && paces_rounds() && !session.rest) return false;
  if (held && (held->given_up || (settings.adopt != Adopt::kRebase && held->begin.base != adopted))) return false;
  return true;
}

bool SyncerCore::Impl::too_stale(const Version& base, FragmentId p) const {
  const FragmentSlot& slot = slots[p];
  if (!slot.state) return true;  // the weights it started from have just given way to newer ones
  if (base == slot.state->version) return false;
  if (settings.anchor == Anchor::kSyncer && !slot.retained.contains(base)) return true;
  const std::uint64_t limit = settings.staleness_limit();
  return limit > 0 && slot.state->version.n > base.n + limit;
}

void SyncerCore::Impl::pull_contributors() {
  for (auto& [number, round] : rounds) {  // oldest round first: memory goes to it first
    if (round.phase != RoundPhase::kCollecting) continue;
    if (!round.idle.empty()) ask_idle_again(round);
    std::vector<Session*> asked;
    for (auto& [id, session] : sessions) {
      if (session.control == 0) continue;
      if (round.pulled.contains(session.account->learner) && !session.pulled[round.fragment]) continue;
      if (session.pulled[round.fragment]) {
        // Asked in an earlier round and not answered yet: the answer counts for this one.
        if (round.pulled.insert(session.account->learner).second) round.waiting.insert(id);
        continue;
      }
      if (eligible(session, round.fragment, round.clock)) asked.push_back(&session);
    }
    // If there may not be memory for all: first who has nothing here and makes steps, of them whose last merge is longest
    // ago.
    if (asked.size() > 1 && payload_memory_scarce()) {
      const auto turn = [this, p = round.fragment](const Session* session) {
        return std::tuple(session->account->mailbox[p].has_value(), stalled(*session), session->account->merged_in[p]);
      };
      std::stable_sort(asked.begin(), asked.end(), [&](const Session* a, const Session* b) { return turn(a) < turn(b); });
    }
    for (Session* session : asked) {
      if (!pull(*session, round.fragment, round.id, round.clock)) break;
      round.pulled.insert(session->account->learner);
      round.waiting.insert(session->id);
    }
  }
}

// If nobody had tokens there is nothing to merge. Each makes one more step when it is asked again, so nobody holds for ever.
void SyncerCore::Impl::ask_idle_again(Round& round) {
  const RoundView view = view_of(round);
  if (view.complete > 0 || view.waited_for > 0) return;
  for (const std::string& learner : std::exchange(round.idle, {})) round.pulled.erase(learner);
}

// trigger = arrival: everybody by its own clock, whatever the others do.
void SyncerCore::Impl::pull_due() {
  if (shutdown_at || run_is_ending()) return;
  struct Due {
    Seconds since = 0.0;
    Session* session = nullptr;
    FragmentId fragment = 0;
  };
  std::vector<Due> all;
  for (auto& [id, session] : sessions) {
    if (session.control == 0) continue;
    const Account& account = *session.account;
    for (FragmentId p = 0; p < slots.size(); ++p) {
      if (!slots[p].state || session.clock < account.due[p] || account.mailbox[p]) continue;
      if (!eligible(session, p, session.clock)) continue;
      const auto steps = static_cast<double>(session.clock - account.due[p]);
      all.push_back({steps * session.step_s.value_or(0.0), &session, p});
    }
  }
  // There may not be memory for all: what is due longest comes first, and a small one does not overtake a large one.
  std::stable_sort(all.begin(), all.end(), [](const Due& a, const Due& b) { return a.since > b.since; });
  for (const Due& due : all) {
    Session& session = *due.session;
    if (!pull(session, due.fragment, 0, session.clock)) return;
    session.account->due[due.fragment] = session.clock + steps_between_syncs(session);
  }
}

// Steps of a learner between two of its syncs of a fragment: sync_every, or with DyLU (Async Local-SGD, Eq. 6)
// floor(v / max v * sync_every), so that slow learners bring their work as often as fast ones.
Clock SyncerCore::Impl::steps_between_syncs(const Session& session) const {
  const Seconds own = session.step_s.value_or(0.0);
  if (settings.step_counts == StepCounts::kFixed || own <= 0.0) return settings.sync_every;
  Seconds fastest = own;
  for (const auto& [id, other] : sessions) {
    if (other.control != 0 && other.step_s.has_value()) fastest = std::min(fastest, other.step_s.value_or(own));
  }
  return std::max<Clock>(1, static_cast<Clock>(fastest / own * settings.sync_every));
}

bool SyncerCore::Impl::pull(Session& session, FragmentId p, std::uint64_t round, Clock clock) {
  if (!payload_fits(session, p)) return false;  // asked again when memory is free
  session.reserved += slots[p].contribution.bytes;
  session.pulled[p] = round;
  session.pulled_from[p] = session.adopted[p];
  session.pulled_at[p] = now;
  session.link.pulled(p, slots[p].contribution.bytes, now);
  const auto& held = session.account->mailbox[p];
  Pull pull;
  pull.fragment = p;
  pull.round = round;
  pull.clock = clock;
  pull.merged_to = session.account->merged_to[p];
  pull.held_to = held ? held->begin.to : 0;
  ReceiverCredit& credit = session.uplink_credit();
  const std::uint64_t total = up_cap.open(now) ? credit.grant_now() : credit.received() + credit.left();
  send(session.control, MessageType::kPull, &session, encode(pull), p, total);
  return true;
}

void SyncerCore::Impl::on_begin(Session& session, BulkLane& lane, const Header& header, const Begin& begin) {
  if (lane.uplink.begun(header)) return on_transfer(session, lane, lane.uplink.follow(header));
  const FragmentId p = begin.fragment;
  if (!session.has(p)) {
    return violation(session, fmt::format("BEGIN for fragment {}; the plan has {}", p, session.fragments()));
  }
  if (!owns(p)) {
    return violation(session, fmt::format("BEGIN for fragment {} of syncer shard {}; this is shard {}", p,
                                          plan.fragments[p].shard, options.shard));
  }
  if (begin.kind != PayloadKind::kContribution && begin.kind != PayloadKind::kAnchor) {
    return violation(session, "a learner may not send images");
  }
  if (!lane.part.empty() && &lane != &session.lanes.front()) return gather(session, lane, header, begin, true);
  if (lane.peers.size() > 1 && lane.uplink.arriving(p, begin.kind)) {  // one lane alone finds that out by itself
    return violation(session, fmt::format("fragment {} is begun twice", p));
  }
  bool keep = true;
  if (begin.kind == PayloadKind::kAnchor) {
    keep = slots[p].init_from == session.id;
  } else {
    if (!session.pulled[p]) return violation(session, fmt::format("contribution to fragment {} without a PULL", p));
    session.link.upload_began(p, now);
    if (begin.from >= begin.to || begin.c_steps == 0) {
      return violation(session, fmt::format("contribution of {} steps over tokens [{}, {})", begin.c_steps, begin.from,
                                            begin.to));
    }
    if (slots[p].state && begin.base > slots[p].state->version) {
      return violation(session, fmt::format("base version {} of fragment {} is in the future; the newest is {}",
                                            to_string(begin.base), p, to_string(slots[p].state->version)));
    }
  }
  if (!lane.part.empty()) return gather(session, lane, header, begin, keep);
  const PayloadLayout& expected = begin.kind == PayloadKind::kAnchor ? slots[p].anchor : slots[p].contribution;
  arrivals.keep_at_least(live_sessions() * slots[p].contribution.bytes);  // what a round gives back the next one takes
  Reassembly::Sink sink;
  if (begin.kind == PayloadKind::kContribution) {
    const auto screen = std::make_shared<ArrivalScreen>(expected);
    session.screens[p] = screen;
    sink = [screen](std::uint64_t offset, Bytes bytes) { screen->arrived(offset, bytes); };
  }
  on_transfer(session, lane, lane.uplink.begin(header, begin, expected.bytes, keep, arrivals, std::move(sink)));
}

// In place of the BEGIN asked for. What is held of this learner is merged first; if it is held no more, the learner has
// been told meanwhile and can be asked again.
void SyncerCore::Impl::on_miss(Session& session, const BulkLane& lane, FragmentId p, bool idle) {
  if (&lane != &session.lanes.front()) {  // a rank no longer has the copy that the others send
    for (const auto kind : {PayloadKind::kContribution, PayloadKind::kAnchor}) {
      give_up_gathering(session, p, kind, fmt::format("part {} no longer has its copy", &lane - session.lanes.data()));
    }
    return;
  }
  const bool answered = session.gathering.contains({p, PayloadKind::kContribution}) ||
                        lane.uplink.arriving(p, PayloadKind::kContribution);
  if (!session.has(p) || !session.pulled[p] || answered) {
    return violation(session, fmt::format("MISS of fragment {} without a PULL to answer", p));
  }
  session.pulled[p].reset();
  session.link.upload_ended(p);
  session.reserved -= slots[p].contribution.bytes;
  if (session.rest) session.rest->erase(p);
  auto& held = session.account->mailbox[p];
  if (held) held->given_up = true;
  for (auto& [number, round] : rounds) {
    if (round.fragment != p) continue;
    round.waiting.erase(session.id);
    if (held) continue;
    if (idle && settings.mode == Mode::kLockstep && round.phase == RoundPhase::kCollecting) {
      round.idle.insert(session.account->learner);
      lower_quorum(round, quorum_of(p) - std::min<std::size_t>(round.idle.size(), quorum_of(p) - 1));
    } else {
      round.pulled.erase(session.account->learner);
    }
  }
}

void SyncerCore::Impl::on_chunk(Session& session, BulkLane& lane, const Header& header, Bytes payload) {
  lane.uplink_credit.receive(payload.size());
  session.link.uploaded(header.fragment, payload.size(), now);
  up_cap.pass(payload.size(), settings.bandwidth_cap_bytes_per_s, now);
  Reassembly::Outcome outcome = lane.uplink.chunk(header, payload);
  nothing_new = outcome.error.empty() && !outcome.complete;
  on_transfer(session, lane, std::move(outcome));
  if (session.control != 0) grant(session, lane);
}

// Under bandwidth_cap_bytes_per_s a learner gets more credit when what has come would have been through.
void SyncerCore::Impl::grant(Session& session, BulkLane& lane) {
  if (!up_cap.open(now)) return;
  // With a window below two chunks, half a window may still be too little for the next chunk: both would wait.
  ReceiverCredit& credit = lane.uplink_credit;
  const bool dry = credit.left() < settings.chunk_bytes;
  const bool first = &lane == &session.lanes.front();
  if (const auto total = dry ? credit.grant_now() : credit.announce()) {
    send(first ? session.control : lane.first(), MessageType::kCredit, &session, {}, 0, *total);
  }
}

void SyncerCore::Impl::on_transfer(Session& session, BulkLane& lane, Reassembly::Outcome outcome) {
  if (!outcome.error.empty()) return violation(session, outcome.error);
  if (!outcome.complete) return;
  if (session.lanes.size() > 1) {
    const auto all = gathered(session, lane);
    if (!all) return;
    outcome.complete = all->first;
    outcome.bytes = all->second;
  }
  const Begin& begin = *outcome.complete;
  const FragmentId p = begin.fragment;
  if (begin.kind == PayloadKind::kAnchor) return on_anchor(session, begin, std::move(outcome.bytes));

  session.pulled[p].reset();
  session.link.upload_ended(p);
  session.reserved -= slots[p].contribution.bytes;
  const Account& account = *session.account;
  const JobId job = next_job++;
  JobInfo& info = jobs[job];
  info.fragment = p;
  info.contribution = {account.learner, account.incarnation, begin, std::move(outcome.bytes), {}, session.pulled_at[p], now,
                       session.pulled_from[p]};
  std::shared_ptr<ArrivalScreen> screen = std::exchange(session.screens[p], nullptr);
  if (!screen) screen = std::make_shared<ArrivalScreen>(slots[p].contribution);  // gathered from parts
  actions.push_back(RunScreen{job, std::move(screen), info.contribution.payload});
}

void SyncerCore::Impl::on_screen_done(const ScreenDone& done) {
  const auto it = jobs.find(done.job);
  if (it == jobs.end()) return;
  Contribution contribution = std::move(it->second.contribution);
  jobs.erase(it);
  const FragmentId p = contribution.begin.fragment;
  Account& account = accounts.at(contribution.incarnation);
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || session.account != &account || session.pulled[p]) continue;
    for (auto& [number, round] : rounds) {
      if (round.fragment == p) round.waiting.erase(id);
    }
  }
  contribution.norms = done.result.norms;
  if (!done.result.finite) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kNonfinite, true,
                  "the contribution holds NaN or Inf" + largest_tensor(contribution));
  }
  if (account.tombstoned) return;
  if (contribution.begin.base.epoch != epoch) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kStale, false,
                  fmt::format("its base version {} is of another epoch than {}",
                              to_string(contribution.begin.base), epoch));
  }
  if (too_stale(contribution.begin.base, p)) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kStale, false,
                  fmt::format("its base version {} is too far behind {} (max_staleness)",
                              to_string(contribution.begin.base),
                              slots[p].state ? to_string(slots[p].state->version) : "what is coming"));
  }
  // What a merge under way takes with it counts as merged: it is, unless the merge fails.
  std::uint64_t merged_to = account.merged_to[p];
  for (const auto& [number, round] : rounds) {
    if (round.fragment != p) continue;
    for (const auto& member : round.members) {
      if (member.incarnation == account.incarnation) merged_to = std::max(merged_to, member.begin.to);
    }
  }
  if (contribution.begin.from < merged_to) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kStale, false,
                  fmt::format("tokens before {} are merged already", merged_to));
  }
  // Only now: a second answer to an earlier PULL has an old anchor, too, and is no accident of its learner.
  if (const Implausible what = implausible(contribution); !what.text.empty()) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kRefused, true, what.text, what.cause);
  }
  auto& held = account.mailbox[p];
  if (held && (contribution.begin.from > held->begin.from || contribution.begin.to <= held->begin.to)) {
    return refuse(account.learner, account.incarnation, contribution.begin, DiscardReason::kStale, false,
                  "it does not contain the contribution that is held already");
  }
  const std::uint64_t asked_in = contribution.begin.round;
  const auto round = rounds.find(asked_in);
  if (asked_in != 0 && (round == rounds.end() || round->second.phase != RoundPhase::kCollecting)) {
    record(nlohmann::json{{"event", "late"}, {"learner", account.learner}, {"fragment", p}, {"round", asked_in}});
  }
  held = std::move(contribution);
}

// ", most of all in 'NAME'"; the first tensor that is not finite, if one is not.
std::string SyncerCore::Impl::largest_tensor(const Contribution& contribution) const {
  const auto& norms = contribution.norms;
  const auto less = [](double a, double b) { return std::isfinite(a) && !(b <= a); };
  const auto worst = std::max_element(norms.begin(), norms.end(), less);
  if (worst == norms.end()) return {};
  const Segment& segment = slots[contribution.begin.fragment].contribution.segments[static_cast<std::size_t>(worst - norms.begin())];
  return fmt::format(", in '{}'", layout->tensors[segment.tensor].name);
}

// Finite, and still nothing that a learner of this run would send.
SyncerCore::Impl::Implausible SyncerCore::Impl::implausible(const Contribution& contribution) const {
  const Begin& begin = contribution.begin;
  if (begin.base < contribution.asked_from) {
    return {"anchor", fmt::format("it is a change to version {}; the learner had adopted {} when it was asked",
                                  to_string(begin.base), to_string(contribution.asked_from))};
  }
  if (const std::uint64_t tokens = begin.to - begin.from; tokens / begin.c_steps > settings.max_tokens_per_step) {
    return {"tokens", fmt::format("it claims {} tokens in {} steps, more than max_tokens_per_step = {}; count each token once, "
                                  "or raise that setting", tokens, begin.c_steps, settings.max_tokens_per_step)};
  }
  const double norm = contribution.norm(), most = slots[begin.fragment].usual.most(settings.max_norm_ratio, begin.c_steps);
  if (norm <= most) return {};
  return {"norm", fmt::format("its norm is {:.3g}{}; after {} steps at most {:.3g} is plausible here, {:g} times what is usual "
                              "(max_norm_ratio)", norm, largest_tensor(contribution), begin.c_steps, most,
                              settings.max_norm_ratio)};
}

void SyncerCore::Impl::refuse(const std::string& learner, Incarnation incarnation, const Begin& begin, DiscardReason reason,
                              bool readopt, const std::string& text, std::string cause) {
  Account& account = accounts.at(incarnation);
  if (cause.empty()) cause = reason_name(reason);
  ++refusals[cause];
  if (reason != DiscardReason::kStale && begin.clock > account.bad_until) {
    // What was staged before the learner heard of it is the same accident, not a further one.
    ++account.bad_payloads;
    account.bad_until = std::max(account.clock, begin.clock);
  }
  record(nlohmann::json{{"event", "refuse"}, {"learner", learner}, {"incarnation", hex(incarnation)},
                        {"fragment", begin.fragment}, {"from", begin.from}, {"to", begin.to},
                        {"reason", reason_name(reason)}, {"cause", cause}, {"text", text}});
  log(reason == DiscardReason::kStale ? LogLevel::kDebug : LogLevel::kWarning,
      fmt::format("refused learner '{}' on fragment {}, tokens [{}, {}): {}", learner, begin.fragment, begin.from,
                  begin.to, text));
  for (auto& [number, round] : rounds) {  // it may be asked again while the round is open
    if (round.fragment == begin.fragment) round.pulled.erase(learner);
  }
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || session.account != &account) continue;
    Verdict verdict{begin.fragment, begin.from, begin.to, reason, readopt, text};
    send(session.control, MessageType::kVerdict, &session, encode(verdict), begin.fragment);
    if (readopt && session.rest) session.rest->clear();  // it has nothing else
    if (account.bad_payloads >= settings.max_bad_payloads) {
      bury(account, fmt::format("learner '{}' sent {} contributions that {} (max_bad_payloads); "
                                "look at its loss, then start it again", learner, account.bad_payloads,
                                reason == DiscardReason::kNonfinite ? "were not finite" : "made no sense"));
      if (settings.readmit_after_s > 0.0) sent_away[learner] = now + settings.readmit_after_s;
      send(session.control, MessageType::kReject, &session, encode(Reject{"ejected", account.tombstone}));
      end_session(id, "ejected: too many bad contributions", true);
    }
    return;
  }
}

// As stale; nothing if nothing is held.
void SyncerCore::Impl::refuse_held(Account& account, FragmentId p, const std::string& text) {
  auto& held = account.mailbox[p];
  if (!held) return;
  refuse(held->learner, held->incarnation, held->begin, DiscardReason::kStale, false, text);
  held.reset();
}

// Armed fragments: what a learner keeps staged so that a pull is answered at once, between two boundaries. Each boundary
// costs a copy, so nothing is armed whose pull may be far off; a pull that finds no copy is answered at the next boundary.
void SyncerCore::Impl::update_armed(std::optional<Clock> clock, Seconds step) {
  const bool backlog = std::any_of(slots.begin(), slots.end(), [](const FragmentSlot& slot) { return slot.due_since != 0.0; });
  for (auto& [id, session] : sessions) {
    if (session.control == 0 || !session.whole) continue;
    const Account& account = *session.account;
    const auto can_be_asked = [&](FragmentId p) {
      return slots[p].state && session.has(p) && slots[p].open_round == 0 && !session.pulled[p] && !account.mailbox[p] &&
             session.adopted[p] >= account.merged_in[p];
    };
    const Seconds own = session.step_s.value_or(step);
    std::set<FragmentId> armed;
    if (settings.trigger == Trigger::kArrival) {
      for (FragmentId p = 0; p < slots.size(); ++p) {
        if (account.due[p] == session.clock + 1 && can_be_asked(p)) armed.insert(p);
      }
    } else if (!clock || settings.mode != Mode::kDecoupled || paused || own < (backlog ? 1.5 : 0.5) * step) {
      // Its next boundary comes soon enough.
    } else if (backlog) {
      for (const FragmentId p : next_in_backlog(session, step)) {
        if (can_be_asked(p)) armed.insert(p);
      }
    } else {
      const double steps = std::max(1.0, step > 0.0 ? std::ceil(own / step - 0.25) : 1.0);
      const Clock horizon = *clock + static_cast<Clock>(steps);
      for (FragmentId p = 0; p < slots.size(); ++p) {
        if (slots[p].due > *clock && slots[p].due <= horizon && can_be_asked(p)) armed.insert(p);
      }
    }
    if (armed == session.armed) continue;
    session.armed = armed;
    send(session.control, MessageType::kArm, &session, encode(Arm{{armed.begin(), armed.end()}}));
  }
}

}  // namespace diloco
