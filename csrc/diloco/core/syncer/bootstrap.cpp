#include "diloco/core/syncer/bootstrap.h"

#include <fmt/format.h>

#include <algorithm>
#include <map>
#include <utility>

#include "diloco/base/amounts.h"
#include "diloco/core/digest.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

namespace {

// Longer than a learner's longest back-off: those that trained on while the syncer was away are all here by then.
constexpr Seconds kGatherS = 3.0;

// Trained weights come before untrained ones of any epoch.
bool outranks(const Version& one, const Version& other) { return std::pair(one.n > 0, one) > std::pair(other.n > 0, other); }

bool any_trained(const std::vector<Version>& versions) {
  return std::ranges::any_of(versions, [](const Version& version) { return version.n > 0; });
}

}  // namespace

// Model and plan hold at once; weights, when learners have had the time to report newer ones.
void Bootstrap::take_up(const SavedRun& run) {
  fragments_.take_model(run.model);
  context().leave_epochs(run.epoch);
  std::vector<const TrainedTable*> trained;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    fragments_[p].saved = run.fragments.at(p);
    if (!fragments_[p].saved) continue;
    resumed_ = true;
    rounds_.number_after(fragments_[p].saved->round);
    trained.push_back(&fragments_[p].saved->trained);
  }
  ledger_.take_up(trained);
}

// All shards hear of every step, so they decide alike. The new weights get a new epoch, since a higher n would make them look trained.
void Bootstrap::meet_source(const Hello& hello) {
  resumed_ = resumed_ || any_trained(hello.adopted);
  if (resumed_ || context().progress().tokens > 0 || hello.source <= best_source_ || !rounds_.all_are_collecting()) return;
  if (hello.source == Source::kOptimizer && is_seeded()) return;
  best_source_ = hello.source;
  if (options().awaits_weights || !std::ranges::all_of(hello.adopted, &Version::none)) return;
  fragments_.take_fixed(hello);
  first_giver_ = 0;
  bare_giver_.reset();
  for (FragmentSlot& slot : fragments_) slot.init.outranked_ = true;
  if (fragments_.without_weights() == fragments_.owned()) return;
  const auto differs = [&](const FragmentSlot& slot) { return slot.state && slot.own_weights != std::vector{hello.own_weights}; };
  if (options().shard == 0 && std::ranges::any_of(fragments_, differs)) {
    log(LogLevel::kWarning, "first-weights-replaced",
        fmt::format("the first weights came from a learner that has not trained, and give way to those of learner '{}', which {}. If they "
                    "were meant to seed the run, load them in that learner's script and begin a new run",
                    hello.learner_id, hello.source == Source::kOptimizer ? "has an optimizer" : "the launcher has started"));
  }
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (const Round* round = rounds_.find(fragments_[p].open_round)) rounds_.erase(*round);  // Steps without tokens have opened it.
    if (fragments_[p].state) drop_weights(p);
    fragments_[p].origin = {};
  }
  outranked_epoch_ = epoch();
  context().next_epoch(0);
}

// A bare learner has brought all weights and has left, which is how a program seeds a run.
bool Bootstrap::is_seeded() const {
  if (!bare_giver_ || fragments_.without_weights() > 0) return false;
  return std::ranges::none_of(sessions_.live(), [this](const Session& one) { return one.account->incarnation == bare_giver_->first; });
}

Source Bootstrap::least_source() const { return std::max(best_source_, options().launched ? Source::kOptimizer : Source::kBare); }

// A lesser source qualifies by training, so a run begins even if the better one never returns.
bool Bootstrap::may_give(const Session& session, FragmentId p) const {
  if (any_trained(session.adopted) && !session.adopted[p].none()) return true;
  if (fragments_.added(p)) return !options().awaits_weights || fragments_[0].state;
  if (options().awaits_weights && session.adopted[p].none()) return false;
  return session.source >= least_source() || session.account->tokens > 0;
}

std::string Bootstrap::why_no_source() const {
  if (!lacks_source_) return {};
  if (options().awaits_weights) return ", and only a learner that holds the run's weights may bring them";
  return least_source() > Source::kBare ? ", and only a learner that trains may bring them" : "";
}

void Bootstrap::drop_weights(FragmentId p) {
  FragmentSlot& slot = fragments_[p];
  slot.gave_way = slot.state->version;
  slot.due_since = 0.0;
  slot.state = nullptr;
  for (Session& other : sessions_.live()) Publisher::withdraw(other, p);
  for (auto& [incarnation, account] : ledger_.accounts()) {
    verdicts_.refuse_held(account, p, "its base version was replaced by newer weights recovered from another learner");
  }
}

void Bootstrap::forget_election() {
  elect_at_.reset();
  resumed_ = false;
  best_source_ = Source::kBare;
}

void Bootstrap::watch() {
  if (now() >= elects_at() || lacks_source_) elect_anchors();
  say_idle_giver();
}

// Among bare learners only time tells an evaluation process from one that trains, and by then the others' weights are overwritten.
void Bootstrap::say_idle_giver() {
  if (!bare_giver_ || context().progress().clock < settings().sync_every || context().progress().tokens == 0) return;
  const LedgerEntry* giver = ledger_.entry_of(bare_giver_->first);
  const std::vector<Digest> weights = std::move(bare_giver_->second);
  bare_giver_.reset();
  const auto had_them = [&](const Session& session) { return session.account->tokens > 0 && session.own_weights() == weights; };
  if (!giver || giver->tokens > 0 || options().shard != 0 || std::ranges::any_of(sessions_.live(), had_them)) return;
  log(LogLevel::kWarning, "first-weights-idle",
      fmt::format("the run began with the weights of learner '{}', which has not trained, and they have replaced those of the others. "
                  "If it only evaluates, begin a new run and start it after a learner that trains",
                  giver->learner));
}

// A learner that reports versions of an earlier epoch: the state was lost, so give the others a moment to report
// theirs before electing. Weights taken from a fresh learner meanwhile give way as long as no outer step has been made
// on them; weights recovered from an older version do not, since others have settled their accounts by them.
void Bootstrap::maybe_recover(Session& session) {
  bool has_versions = false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const Version reported = session.adopted[p];
    if (reported.none() || reported.epoch == epoch()) continue;
    has_versions = true;
    FragmentSlot& slot = fragments_[p];
    if (!slot.state || !outranks(before_restart(p, reported), slot.origin) || !may_give(session, p)) continue;
    if (!slot.gives_way_to(reported)) {
      log(LogLevel::kWarning, "progress-lost",
          fmt::format("fragment {}: learner '{}' holds the later version {}, but this syncer has already "
                      "continued from {}; that progress is lost",
                      p, session.account->learner, to_string(reported), to_string(slot.origin)));
      continue;
    }
    if (slot.init.from_ == 0) drop_weights(p);  // elect again; this learner now has the newest
  }
  bool missing = false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    missing = missing || (fragments_.owns(p) && !fragments_[p].state && fragments_[p].init.from_ == 0);
  }
  const bool stored = std::ranges::any_of(fragments_, [](const FragmentSlot& slot) { return slot.saved.has_value(); });
  if ((has_versions || stored) && missing && !elect_at_) {
    elect_at_ = now() + kGatherS;
  }
}

// Whoever brought the model left before all of its first weights were here. Nothing of a real run hangs on it.
bool Bootstrap::never_began() const {
  if (sessions_.live_count() > 0 || options().shards > 1) return false;  // other shards may have all their weights
  bool lacks = false;
  for (FragmentId p = 0; p < fragments_.plan().cycle(); ++p) {
    const FragmentSlot& slot = fragments_[p];
    const bool merged = slot.merged_here || slot.origin.n > 0 || (slot.saved && slot.saved->state->version.n > 0);
    if (merged || slot.init.result_) return false;
    lacks = lacks || (!slot.state && !slot.saved && slot.init.job_ == 0);
  }
  return lacks && rounds_.all_are_collecting();
}

void Bootstrap::elect_anchors() {
  if (elect_at_ && now() < *elect_at_) return;
  elect_at_.reset();
  lacks_source_ = false;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    FragmentSlot& slot = fragments_[p];
    if (!fragments_.owns(p) || slot.state || slot.init.from_ != 0 || slot.init.job_ != 0) continue;
    slot.init.outranked_ = false;
    Session* best = best_holder(p);
    lacks_source_ = lacks_source_ || !best;
    if (!best) continue;
    if (slot.saved && !outranks(held_by(*best, p), slot.saved->state->version)) {
      Begin begin;
      begin.kind = PayloadKind::kAnchor;
      begin.fragment = p;
      begin.base = slot.saved->state->version;
      begin.clock = slot.saved->clock;
      begin.merged = slot.saved->merged;
      decode_first(begin, {}, nullptr);
      continue;
    }
    if (held_by(*best, p).none() && !fragments_.added(p)) best = next_of_equals(*best);
    if (!best) continue;
    slot.init.from_ = best->id;
    Pull pull;
    pull.kind = PayloadKind::kAnchor;
    pull.fragment = p;
    send(best->control, MessageType::kPull, best, encode(pull), p, best->uplink_credit().grant_now());
  }
}

// If the first giver's link is slow, learners that start with the same weights share their upload. So each is asked only as far as keeps
// its link busy. Null if all are busy.
Session* Bootstrap::next_of_equals(Session& best) {
  if (!settings().fit || fragments_.layout()->numel() < kTinyModel) return &best;
  Session* first = sessions_.find_live(first_giver_);
  if (!first) first = &best;
  if (std::exchange(first_giver_, first->id) != first->id) giver_heard_at_ = now();
  const auto owed_by = [this](const Session& one) {
    return std::ranges::count_if(fragments_, [&](const FragmentSlot& slot) { return slot.init.from_ == one.id && slot.init.job_ == 0; });
  };
  const std::vector<Digest> weights = first->own_weights();
  if (weights.empty() || owed_by(*first) < 2) return first;
  if (!giver_is_slow_) return nullptr;
  for (Session& other : sessions_.live()) {
    if (other.whole && owed_by(other) == 0 && other.own_weights() == weights) return &other;
  }
  return nullptr;
}

// Of a session that has ended: what it was asked for and has not delivered.
void Bootstrap::give_up_anchors(SessionId id) {
  for (FragmentSlot& slot : fragments_) slot.init.give_up(id);
}

void Bootstrap::on_anchor(Session& session, const Begin& begin, BufferPtr bytes) {
  FragmentSlot& slot = fragments_[begin.fragment];
  if (slot.init.from_ != session.id || slot.init.job_ != 0) return;  // elected somebody else meanwhile
  if (const std::size_t all = ledger_.incarnations_with(begin.merged); all > kMaxIncarnations) {
    return violation(session, fmt::format("with the merged table of its anchor of fragment {} the run has {} "
                                          "incarnations, at most {} are allowed",
                                          begin.fragment, all, kMaxIncarnations));
  }
  if (session.id == first_giver_) {
    constexpr double kFastBytesPerS = 1e8, kLatencyS = 1.0;
    giver_is_slow_ = now() - std::exchange(giver_heard_at_, now()) > kLatencyS + static_cast<double>(slot.anchor.bytes) / kFastBytesPerS;
  }
  decode_first(begin, session.account->learner, std::move(bytes));
  if (first_giver_ != 0) elect_anchors();
}

void Bootstrap::on_init_done(const InitDone& done) {
  const auto job = rounds_.end_job(done.job);
  if (!job) return;
  const FragmentId p = job->fragment;
  if (done.result.finite && set_aside_if_damaged(p, done.result.image)) return elect_anchors();
  if (!options().keeps_state || !done.result.finite) return begin_with(p, done.result);
  fragments_[p].init.result_ = done.result;  // stored before anybody has it, like every version
  publisher_.persist(p, {done.result.state, fragments_[p].init.begin_->merged, fragments_[p].init.begin_->clock, 0});
}

// False if it is not a fragment's first weights that were stored.
bool Bootstrap::on_persisted(FragmentId p) {
  const auto first = std::exchange(fragments_[p].init.result_, std::nullopt);
  if (first) begin_with(p, *first);
  return first.has_value();
}

// `bytes`: of a learner's anchor; null: what was stored.
void Bootstrap::decode_first(const Begin& begin, std::string learner, BufferPtr bytes) {
  FragmentSlot& slot = fragments_[begin.fragment];
  slot.init.begin_ = begin;
  slot.init.learner_ = std::move(learner);
  slot.init.job_ = rounds_.start_job({begin.fragment, 0, {}});
  InitJob job;
  job.in = slot.anchor;
  job.out = slot.image_layout;
  job.outer = outer_options(settings());
  job.payload = std::move(bytes);
  if (slot.saved) job.saved = slot.saved->state;
  // Other weights never go by a version that somebody has adopted already.
  job.version = {epoch(), std::max(begin.base.n, slot.gave_way.epoch <= outranked_epoch_ ? 0 : slot.gave_way.n + 1)};
  job.chunk_bytes = settings().chunk_bytes;
  emit(RunInit{slot.init.job_, std::move(job)});
}

void Bootstrap::begin_with(FragmentId p, const InitResult& first) {
  FragmentSlot& slot = fragments_[p];
  const SessionId from = std::exchange(slot.init.from_, 0);
  slot.init.job_ = 0;
  const Begin begin = *std::exchange(slot.init.begin_, std::nullopt);
  const bool stored = slot.init.learner_.empty();
  if (!first.finite && stored) {
    log(LogLevel::kError, "first-weights-unusable",
        fmt::format("fragment {}: the stored weights do not fit into downlink_dtype = {}; they are taken from "
                    "a learner",
                    p, settings().get("downlink_dtype")));
    slot.saved.reset();
    return elect_anchors();
  }
  if (!first.finite) {
    log(LogLevel::kError, "first-weights-unusable",
        fmt::format("fragment {}: the weights of learner '{}' are not finite; it is ejected", p, slot.init.learner_));
    const std::string why = "its initial weights are not finite (NaN or Inf)";
    if (const Session* session = sessions_.find_live(from)) verdicts_.expel(*session, {"ejected", why}, why);
    return elect_anchors();
  }
  if (slot.init.outranked_) return elect_anchors();
  const Version base = before_restart(p, begin.base);
  for (const auto& [id, session] : sessions_.all()) {
    if (!outranks(held_by(session, p), base)) continue;
    return elect_anchors();  // somebody newer came while these weights were on their way; nobody has seen them
  }
  slot.state = in_epoch(*first.state, epoch());
  const Session* giver = !stored && begin.base.none() && first.exact && p < fragments_.plan().cycle() ? sessions_.find(from) : nullptr;
  slot.own_weights = giver ? giver->own_weights() : std::vector<Digest>();
  slot.half = {};
  slot.image = first.image;
  slot.origin = base;
  slot.first_epoch = epoch();
  slot.clock = std::max(slot.clock, begin.clock);
  context().progress().clock = std::max(context().progress().clock, slot.clock);
  slot.due = std::max(slot.due, begin.clock > 0 ? fragments_.next_due_clock(p, begin.clock) : Clock{0});
  // The bytes contain these intervals; nothing before their ends may be merged again, and nothing after them has been.
  ledger_.settle(p, begin.merged);
  lineage_.descends_from(begin.merged);
  if (const Session* bare = sessions_.find(from); bare && bare->source == Source::kBare && base.none() && !fragments_.added(p)) {
    bare_giver_.emplace(bare->account->incarnation, bare->own_weights());
  }
  if (!stored && slot.saved) from_snapshot_.clear();  // a learner has brought newer weights
  const bool recovered = !base.none();
  const Version kept = slot.saved ? slot.saved->state->version : Version{};
  slot.saved.reset();
  if (recovered) {
    // Merges of later versions, as far as the log shows any, went down with the old state.
    nlohmann::json recovery{{"event", "recover"},
                            {"fragment", p},
                            {"from_version", to_json(base)},
                            {"version", to_json(slot.state->version)},
                            {"from", stored ? "storage" : slot.init.learner_}};
    // The last lines of the log may have been lost with the state.
    for (const auto& [incarnation, to] : options().awaits_weights ? begin.merged : MergedTable{}) {
      recovery["merged_to"].push_back(nlohmann::json::array({hex(incarnation), to}));
    }
    record(recovery);
  }
  nlohmann::json line{{"event", "init"},
                      {"fragment", p},
                      {"version", to_json(slot.state->version)},
                      {"from", recovered ? "recovered" : slot.init.learner_}};
  if (slot.state->outer_steps > 0) line["outer_steps"] = slot.state->outer_steps;
  add_sums(line, first.sums);
  record(line);
  publisher_.publish(p, 0, slot.clock);
  if (!stored && !kept.none()) {
    log(LogLevel::kInfo, fmt::format("fragment {}: learner '{}' has version {}, newer than the stored {}; outer state from there, "
                                     "any momentum faded",
                                     p, slot.init.learner_, to_string(base), to_string(kept)));
  }
  if (fragments_.without_weights() > 0) return;
  log(LogLevel::kInfo, stored      ? "the global weights are recovered from storage"
                       : recovered ? "the global weights are recovered from the learners' anchors"
                                   : "the global weights are initialised from learner '" + slot.init.learner_ + "'");
}

// What this syncer gave out in its own epoch is its origin again, not something newer.
Version Bootstrap::before_restart(FragmentId p, Version held) const {
  if (held.n == 0 && held.epoch <= outranked_epoch_) return {};
  return held.epoch == epoch() ? fragments_[p].origin : held;
}

// An incarnation without state may have begun from a fresh learner and ended before that gave way. Such weights have the later epoch
// and no outer step; beside trained ones they count as none.
Version Bootstrap::held_by(const Session& session, FragmentId p) const {
  const auto reported = [&](const Session& one) {
    return one.control == 0 || one.bootstrap.damaged_.contains(p) || !may_give(one, p) ? Version{} : before_restart(p, one.adopted[p]);
  };
  const auto trained = [&](const auto& entry) { return entry.second.whole && reported(entry.second).n > 0; };
  const Version held = reported(session);
  return !held.none() && held.n == 0 && std::ranges::any_of(sessions_.all(), trained) ? Version{} : held;
}

// One with the newest version. Two syncers may have made a version of that name each: then one of the most numerous.
Session* Bootstrap::best_holder(FragmentId p) {
  Version newest_held;
  std::map<Digest, std::vector<Session*>> parties;
  for (Session& session : sessions_.live()) {
    if (!session.whole || !session.has(p) || (!fragments_[p].saved && !may_give(session, p))) continue;
    const Version held = held_by(session, p);
    if (held < newest_held) continue;
    if (std::exchange(newest_held, held) < held) parties.clear();
    parties[held.none() || p >= session.digests.size() ? 0 : session.digests[p]].push_back(&session);
  }
  if (parties.empty()) return nullptr;
  if (newest_held.n == 0 && !fragments_[p].saved) {  // damaged weights are better than untrained ones
    for (auto& [id, session] : sessions_.all()) {
      if (session.whole && session.bootstrap.damaged_.contains(p) && session.adopted[p] > newest_held) return &session;
    }
  }
  const auto& [digest, most] = *std::ranges::max_element(parties, {}, [](const auto& party) { return party.second.size(); });
  for (const auto& [other, party] : parties) {
    if (!contradict(digest, other)) continue;
    log(LogLevel::kError, "weights-differ",
        fmt::format("fragment {}: {} such as '{}' and {} such as '{}' hold different weights as version {}; the former "
                    "count. Has this run had two syncers at a time?",
                    p, count_text(most.size(), "learner"), most.front()->account->learner, party.size(), party.front()->account->learner,
                    to_string(newest_held)));
  }
  return newest_held.none() ? std::ranges::max(most, {}, &Session::source) : most.front();
}

// An anchor that is no longer what its learner was sent gives way to any other copy of trained weights, however old.
bool Bootstrap::set_aside_if_damaged(FragmentId p, const Image& image) {
  FragmentSlot& slot = fragments_[p];
  if (!contradict(slot.init.begin_->digest, digest_of(image, slot.image_layout))) return false;
  Session* sick = sessions_.find_live(slot.init.from_);
  if (sick) sick->bootstrap.damaged_.insert(p);
  const bool other_copy = slot.saved || std::ranges::any_of(sessions_.all(), [&](const auto& entry) {
                            const Version held = held_by(entry.second, p);
                            return entry.second.whole && (held.n > 0 || held == slot.init.begin_->base);
                          });
  record(nlohmann::json{{"event", "damaged_anchor"},
                        {"fragment", p},
                        {"learner", slot.init.learner_},
                        {"version", to_json(slot.init.begin_->base)},
                        {"taken", !other_copy}});
  log(LogLevel::kError, "anchor-damaged",
      fmt::format("fragment {}: what learner '{}' holds as version {} is not what it was sent; {}. Check the "
                  "memory of its machine",
                  p, slot.init.learner_, to_string(slot.init.begin_->base),
                  other_copy ? "the newest other copy is taken" : "it is taken, as there is no other copy"));
  if (!other_copy) return false;
  if (sick) {  // the damage is in anchor - local too, and would come back as work
    const Verdict verdict{p, 0, 0, DiscardReason::kRefused, true, "its anchor is no longer what it was sent"};
    send(sick->control, MessageType::kVerdict, sick, encode(verdict), p);
  }
  slot.init.from_ = 0;
  slot.init.job_ = 0;
  slot.init.begin_.reset();
  return true;
}

}  // namespace diloco::syncer_core
