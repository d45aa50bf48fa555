// Where the first weights come from: the learners' anchors, or what an earlier life has stored. A fresh run takes them from
// its first learner; after a restart each fragment is taken from whoever has the newest version of it, learner or store.
#include <algorithm>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/core/syncer_impl.h"
#include "diloco/core/syncer_record.h"

namespace diloco {

// Longer than a learner's longest back-off: those that trained on while the syncer was away are all here by then.
constexpr Seconds kGatherS = 3.0;

// Model and plan hold at once; weights, when learners have had the time to report newer ones.
void SyncerCore::Impl::take_up(std::shared_ptr<const SavedRun> run) {
  layout = run->model.layout;
  plan = run->model.plan;
  extents = run->model.extents;
  options.epoch_floor = std::max(options.epoch_floor, run->epoch);
  fill_slots();
  for (FragmentId p = 0; p < slots.size(); ++p) {
    slots[p].saved = run->fragments.at(p);
    if (slots[p].saved) next_round = std::max(next_round, slots[p].saved->round + 1);
  }
}

// A learner that reports versions of an earlier epoch: the state was lost, so give the others a moment to report
// theirs before electing. Weights taken from a fresh learner meanwhile give way as long as no outer step has been made
// on them; weights recovered from an older version do not, since others have settled their accounts by them.
void SyncerCore::Impl::maybe_recover(Session& session) {
  bool has_versions = false;
  for (FragmentId p = 0; p < slots.size(); ++p) {
    const Version reported = session.adopted[p];
    if (reported.none() || reported.epoch == epoch) continue;
    has_versions = true;
    FragmentSlot& slot = slots[p];
    if (!slot.state || reported <= slot.origin) continue;
    if (slot.gone_on()) {
      log(LogLevel::kWarning,
          fmt::format("fragment {}: learner '{}' holds the later version {}, but this syncer has already gone on from "
                      "{}; that progress is lost", p, session.account->learner, to_string(reported),
                      to_string(slot.origin)));
      continue;
    }
    if (slot.init_from == 0) {
      slot.gave_way = slot.state->version;
      slot.state = nullptr;  // elect again; this learner now has the newest
      for (auto& [id, other] : sessions) {
        // Of an island some ranks may have all of it: it is finished there, or they would never adopt the same.
        if (other.island() || other.control == 0) continue;
        if (other.lanes.front().downlink.drop(p)) other.sent[p] = other.adopted[p];
      }
      for (auto& [incarnation, account] : accounts) refuse_held(account, p, "the weights it started from gave way");
    }
  }
  bool missing = false;
  for (FragmentId p = 0; p < slots.size(); ++p) {
    missing = missing || (owns(p) && !slots[p].state && slots[p].init_from == 0);
  }
  const bool stored = std::any_of(slots.begin(), slots.end(), [](const FragmentSlot& slot) { return slot.saved.has_value(); });
  if ((has_versions || stored) && missing && !elect_at) {
    elect_at = now + kGatherS;
  }
}

// Whoever brought the model left before all of its first weights were here. Nothing of a real run hangs on it.
bool SyncerCore::Impl::never_began() const {
  if (live_sessions() > 0 || options.shards > 1) return false;  // other shards may have all their weights
  bool lacks = false;
  for (FragmentId p = 0; p < plan.cycle(); ++p) {
    const FragmentSlot& slot = slots[p];
    const bool merged = slot.merged_here || slot.origin.n > 0 || (slot.saved && slot.saved->state->version.n > 0);
    if (merged || slot.init_result) return false;
    lacks = lacks || (!slot.state && !slot.saved && slot.init_job == 0);
  }
  return lacks && std::ranges::all_of(rounds, [](const auto& entry) { return entry.second.phase == RoundPhase::kCollecting; });
}

void SyncerCore::Impl::forget_run() {
  log(LogLevel::kWarning, "the first learner left before all its weights had arrived, and this one has another model: the run "
                          "begins anew with it");
  record(nlohmann::json{{"event", "forget"}});
  forget_layout();
  for (const SessionId id : std::exchange(dead, {})) sessions.erase(id);  // they point into the accounts
  model.reset();
  accounts.clear();
  superseded.clear();
  settled.clear();
  past.clear();
  rounds.clear();
  jobs.clear();
  undelivered.clear();
  elect_at.reset();
  progress = {};
  options.epoch_floor = std::max(options.epoch_floor, std::exchange(epoch, 0));  // versions of the two models never share a name
}

void SyncerCore::Impl::elect_anchors() {
  if (elect_at && now < *elect_at) return;
  elect_at.reset();
  for (FragmentId p = 0; p < slots.size(); ++p) {
    FragmentSlot& slot = slots[p];
    if (!owns(p) || slot.state || slot.init_from != 0 || slot.init_job != 0) continue;
    Session* best = best_holder(p);
    if (!best) continue;
    if (slot.saved && slot.saved->state->version >= held_by(*best, p)) {
      Begin begin;
      begin.kind = PayloadKind::kAnchor;
      begin.fragment = p;
      begin.base = slot.saved->state->version;
      begin.clock = slot.saved->clock;
      begin.merged = slot.saved->merged;
      decode_first(begin, {}, nullptr);
      continue;
    }
    slot.init_from = best->id;
    Pull pull;
    pull.kind = PayloadKind::kAnchor;
    pull.fragment = p;
    send(best->control, MessageType::kPull, best, encode(pull), p, best->uplink_credit().grant_now());
  }
}

void SyncerCore::Impl::on_anchor(Session& session, const Begin& begin, BufferPtr bytes) {
  FragmentSlot& slot = slots[begin.fragment];
  if (slot.init_from != session.id || slot.init_job != 0) return;  // elected somebody else meanwhile
  if (const std::size_t all = incarnations_with(begin.merged); all > kMaxIncarnations) {
    return violation(session, fmt::format("with the merged table of its anchor of fragment {} the run has {} "
                                          "incarnations, at most {} are allowed", begin.fragment, all,
                                          kMaxIncarnations));
  }
  decode_first(begin, session.account->learner, std::move(bytes));
}

// `bytes`: of a learner's anchor; null: what was stored.
void SyncerCore::Impl::decode_first(const Begin& begin, std::string learner, BufferPtr bytes) {
  FragmentSlot& slot = slots[begin.fragment];
  slot.init_begin = begin;
  slot.init_learner = std::move(learner);
  slot.init_job = next_job++;
  jobs[slot.init_job] = {begin.fragment, 0, {}};
  InitJob job;
  job.in = slot.anchor;
  job.out = slot.image_layout;
  job.outer = outer_options(settings);
  job.payload = std::move(bytes);
  if (slot.saved) job.saved = slot.saved->state;
  // Other weights never go by a version that somebody has adopted already.
  job.version = {epoch, std::max(begin.base.n, slot.gave_way.none() ? 0 : slot.gave_way.n + 1)};
  job.chunk_bytes = settings.chunk_bytes;
  actions.push_back(RunInit{slot.init_job, std::move(job)});
}

void SyncerCore::Impl::on_init_done(const InitDone& done) {
  const auto it = jobs.find(done.job);
  if (it == jobs.end()) return;
  const FragmentId p = it->second.fragment;
  jobs.erase(it);
  if (done.result.finite && set_aside_if_damaged(p, done.result.image)) return elect_anchors();
  if (!options.keeps_state || !done.result.finite) return begin_with(p, done.result);
  slots[p].init_result = done.result;  // stored before anybody has it, like every version
  persist(p, {done.result.state, slots[p].init_begin->merged, slots[p].init_begin->clock, 0});
}

void SyncerCore::Impl::begin_with(FragmentId p, const InitResult& first) {
  FragmentSlot& slot = slots[p];
  const SessionId from = std::exchange(slot.init_from, 0);
  slot.init_job = 0;
  const Begin begin = *std::exchange(slot.init_begin, std::nullopt);
  const bool stored = slot.init_learner.empty();
  if (!first.finite && stored) {
    log(LogLevel::kError, fmt::format("fragment {}: the stored weights do not fit into downlink_dtype = {}; they are taken from "
                                      "a learner", p, settings.get("downlink_dtype")));
    slot.saved.reset();
    return elect_anchors();
  }
  if (!first.finite) {
    log(LogLevel::kError, fmt::format("fragment {}: the weights of learner '{}' are not finite; it is ejected", p,
                                      slot.init_learner));
    if (const auto at = sessions.find(from); at != sessions.end() && at->second.control != 0) {
      Account& account = *at->second.account;
      bury(account, "its initial weights are not finite (NaN or Inf)");
      send(at->second.control, MessageType::kReject, &at->second, encode(Reject{"ejected", account.tombstone}));
      end_session(from, account.tombstone, true);
    }
    return elect_anchors();
  }
  const Version base = before_this_life(p, begin.base);
  for (const auto& [id, session] : sessions) {
    if (held_by(session, p) <= base) continue;
    return elect_anchors();  // somebody newer came while these weights were on their way; nobody has seen them
  }
  auto state = std::make_shared<FragmentState>(*first.state);
  state->version.epoch = epoch;
  slot.state = std::move(state);
  slot.image = first.image;
  slot.origin = base;
  slot.first_epoch = epoch;
  slot.clock = std::max(slot.clock, begin.clock);
  progress.clock = std::max(progress.clock, slot.clock);
  slot.due = std::max(slot.due, begin.clock > 0 ? next_due_clock(p, begin.clock) : Clock{0});
  for (const auto& [incarnation, to] : begin.merged) {
    // The bytes contain these intervals; nothing before `to` may be merged again, nothing after it has been.
    settle(incarnation, p, to);
  }
  if (!stored && slot.saved) options.from_snapshot.clear();  // a learner has brought newer weights
  const bool recovered = !base.none();
  const Version kept = slot.saved ? slot.saved->state->version : Version{};
  slot.saved.reset();
  if (recovered) {
    // Merges of later versions, as far as the log shows any, went down with the old state.
    record(nlohmann::json{{"event", "recover"}, {"fragment", p}, {"from_version", to_json(base)},
                          {"version", to_json(slot.state->version)}, {"from", stored ? "storage" : slot.init_learner}});
  }
  nlohmann::json line{{"event", "init"}, {"fragment", p}, {"version", to_json(slot.state->version)},
                      {"from", recovered ? "recovered" : slot.init_learner}};
  if (slot.state->outer_steps > 0) line["outer_steps"] = slot.state->outer_steps;
  add_sums(line, first.sums);
  record(line);
  publish(p, 0, slot.clock);
  if (!stored && !kept.none()) {
    log(LogLevel::kInfo, fmt::format("fragment {}: learner '{}' has version {}, newer than the stored {}; outer state from there, "
                                     "any momentum faded", p, slot.init_learner, to_string(base), to_string(kept)));
  }
  if (fragments_without_weights() > 0) return;
  log(LogLevel::kInfo, stored      ? "the global weights are recovered from storage"
                       : recovered ? "the global weights are recovered from the learners' anchors"
                                   : "the global weights are initialised from learner '" + slot.init_learner + "'");
}

}  // namespace diloco
