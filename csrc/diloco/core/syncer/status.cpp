#include "diloco/core/syncer/status.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>

#include "diloco/base/amounts.h"
#include "diloco/base/version.h"
#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

namespace {

nlohmann::json versions_json(const std::vector<Version>& versions) {
  nlohmann::json out = nlohmann::json::array();
  for (const auto& version : versions) out.push_back(to_json(version));
  return out;
}

bool differ_clearly(const InnerScale& one, const InnerScale& other) {
  constexpr double kClearly = 1.25;
  const auto differ = [](double a, double b) { return std::max(a / b, b / a) > kClearly; };
  return differ(one.rate, other.rate) || differ(one.momentum_power, other.momentum_power) ||
         differ(one.variance_power, other.variance_power);
}

}  // namespace

std::string Status::json_text() const {
  using nlohmann::json;
  json out;
  out["epoch"] = epoch();
  out["release"] = kVersion;
  out["mode"] = settings().get("mode");
  out["quorum"] = settings().min_quorum;
  out["shard"] = {options().shard, options().shards};
  out["uptime_s"] = context().uptime();

  add_learners(out);
  out["fragments"] = fragments_json();
  out["rounds"] = rounds_json();
  out["waiting"] = waiting_text();
  out["rounds_merged"] = merging_.merged();
  const Completeness& merged = merging_.completeness();
  out["completeness"] = {
      {"complete_rounds", merged.complete_rounds}, {"expected", merged.expected}, {"contributions", merged.contributions}};
  out["run_tokens"] = context().counted().tokens;
  out["unit"] = write_offs_.unit();
  out["trained"] = out["counted_tokens"] = out["merged_tokens"] = out["counted_steps"] = json::object();
  for (const auto& [learner, total] : write_offs_.totals()) {
    out["trained"][learner] = total.trained;
    out["counted_tokens"][learner] = total.counted;
    out["merged_tokens"][learner] = total.merged;
    out["counted_steps"][learner] = total.counted_steps;
  }
  out["ended"] = budget_.ended();
  out["stopped_early"] = context().has_stopped_early();
  out["paused"] = context().paused();
  out["snapshot"] = {{"began_from", bootstrap_.from_snapshot()}, {"held", snapshots_.held_colour()}};
  if (options().momentum_cleared) out["snapshot"]["momentum_cleared"] = true;
  out["refused"] = verdicts_.refusals();
  out["last_refused"] = verdicts_.last_refused();
  json away = json::object();
  for (const auto& [learner, until] : verdicts_.ejected()) {
    if (until > now()) away[learner] = until - now();
  }
  out["sent_away"] = away;
  out["stale"] = lineage_.why_stale();
  out["downlink"] = {{"images", publisher_.images_sent()}, {"changes", publisher_.changes_sent()}};
  out["memory"] = {{"payload_bytes", memory_.usage().held},
                   {"payload_limit_bytes", options().payload_memory_bytes},
                   {"retained_bytes", fragments_.retained_bytes()},
                   {"idle_bytes", uploads_.idle_bytes()}};
  const Seconds step = sessions_.xi_step();
  out["timings"] = {{"step_s", step},
                    {"quorum_s", merging_.quorum_s()},
                    {"sync_s", publisher_.delivery_s()},
                    {"round_s", merging_.round_s()},
                    {"merge_s_per_sync", rate_.merge_s_per_sync()},
                    {"expected_merge_s_per_sync", rate_.expected_merge_s_per_sync()}};
  out["effective"] = {{"sync_every", rate_.effective_sync_every()}, {"overlap_steps", step > 0.0 ? merging_.round_s() / step : 0.0}};
  out["effective"]["extrapolation"] = fitter_.extrapolation().value_or(0.0);
  const InnerScale& scale = context().inner_scale();
  out["effective"]["inner_scale"] = {
      {"rate", scale.rate}, {"momentum_power", scale.momentum_power}, {"variance_power", scale.variance_power}, {"room", scale.room}};
  out["fitted"] = fitter_.values();
  out["rule"] = context().rule_state().empty() ? json::object() : json::parse(context().rule_state());
  out["settings"] = settings().to_map();
  sites_.add_to(out);
  leases_.add_to(out);
  metrics_.add_to(out);
  return out.dump(-1, ' ', false, json::error_handler_t::replace);  // The ids of an allow-list may be any bytes.
}

control::ShardState Status::state(bool in_detail) const {
  control::ShardState out;
  out.shard = options().shard;
  out.shards = options().shards;
  out.epoch = epoch();
  out.uptime_s = context().uptime();
  out.tokens = context().counted().tokens;
  out.budget = settings().max_tokens;
  out.quorum = settings().min_quorum;
  out.max_learners = settings().max_learners;
  out.sync_every = settings().sync_every;
  out.lockstep = settings().mode == Mode::kLockstep;
  out.error_feedback = settings().error_feedback;
  out.isotropic = settings().merge == MergeKind::kIso;
  out.outer_optimizer = settings().get("outer_optimizer");
  std::map<Incarnation, const Session*> live;
  for (const Session& session : sessions_.live()) live[session.account->incarnation] = &session;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    if (!ledger_.is_superseded(incarnation)) out.learners.push_back(learner_state(account, live[incarnation]));
  }
  for (const auto& [learner, total] : write_offs_.totals()) {
    out.totals.push_back({learner, total.trained, total.counted, total.counted_steps, total.merged});
  }
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    out.versions.push_back({p, fragments_[p].version().epoch, fragments_[p].version().n});
    out.weight_bytes += sizeof(float) * fragments_.plan().fragments[p].numel;
    out.largest_fragment = std::max<std::uint64_t>(out.largest_fragment, fragments_.plan().fragments[p].numel);
  }
  out.rounds_merged = merging_.merged();
  out.rounds_open = rounds_.size() > 0;
  out.in_flight = tokens_in_flight() > 0 || sessions_.somebody_delivers();
  out.merge_s = rate_.expected_merge_s_per_sync();
  out.interval_s = fitter_.sync_every() * sessions_.xi_step();
  out.waiting = waiting_text();
  out.paused = context().paused();
  out.stopped_early = context().has_stopped_early();
  sites_.add_to(out);
  if (!in_detail) return out;
  out.details = details();
  leases_.add_to(out);
  return out;
}

control::ShardDetails Status::details() const {
  control::ShardDetails out;
  out.began_from = bootstrap_.from_snapshot();
  out.momentum_cleared = options().momentum_cleared;
  out.overlap_steps = settings().overlap_steps;
  out.chunk_bytes = settings().chunk_bytes;
  for (const auto& [learner, sums] : sums_by_learner()) out.ledgers.push_back({learner, sums.processed, sums.merged});
  for (const auto& [name, value] : settings().to_map()) out.settings.push_back({name, value});
  for (const auto& [name, value] : fitter_.values()) out.fitted.push_back(name);
  for (const auto& [learner, until] : verdicts_.ejected()) {
    if (until > now()) out.sent_away.push_back(learner);
  }
  out.metrics = metrics_.newest();
  out.stored_rule = context().rule_state();
  return out;
}

std::map<std::string, EntrySums> Status::sums_by_learner() const {
  std::map<std::string, EntrySums> sums;
  for (const auto& [learner, total] : ledger_.retired().by_learner()) sums[learner] = total.sums;
  const auto count = [&](const LedgerEntry& entry) { sums[entry.learner].add(entry, fragments_.owned(entry.fragments)); };
  for (const auto& [incarnation, entry] : ledger_.past()) count(entry);
  for (const auto& [incarnation, account] : ledger_.accounts()) count(account);
  return sums;
}

// A learner that is gone has no session.
control::LearnerState Status::learner_state(const Account& account, const Session* session) const {
  const Traffic traffic = pacer_.traffic_per_sync(session ? session->coarseness : 0, fragments_.coarseness());
  const LinkCost cost = session ? session->link.cost() : LinkCost{};
  std::vector<std::uint64_t> outer_steps;
  outer_steps.reserve(account.adopted.size());
  for (const Version& version : account.adopted) outer_steps.push_back(version.n);
  return {.incarnation = hex(account.incarnation),
          .step = account.steps,
          .connected = session != nullptr,
          .delivered = account.finished,
          .merged = account.merged_tokens > 0,
          .silent_s = now() - account.last_contact,
          .id = account.learner,
          .host = account.host,
          .clock = account.clock,
          .tokens = account.tokens,
          .step_s = session ? session->pace.step_s() : 0.0,
          .upload_s = traffic.up_s(cost),
          .download_s = traffic.down_s(cost),
          .outer_steps = std::move(outer_steps),
          .stalled = session && sessions_.stalled(*session),
          .lags = session && pacer_.lags(*session),
          .downloading_s = account.spent.downloading_s,
          .evaluating_s = account.spent.evaluating_s};
}

std::uint64_t Status::tokens_in_flight() const {
  std::uint64_t tokens = 0;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    for (const auto& held : account.mailbox) tokens += held ? held->begin.to - held->begin.from : 0;
  }
  for (const auto& [number, round] : rounds_.all()) {
    for (const auto& member : round.members) tokens += member.begin.to - member.begin.from;
  }
  return tokens;
}

// What keeps outer steps from happening, once it has lasted, and then every so often: with too few learners the others
// train on alone, and nothing else would look wrong.
void Status::say_waiting() {
  const std::string text = sessions_.live_count() > 0 && !sessions_.somebody_stays() ? waiting_text() : std::string();
  if (!stuck_.due(!text.empty(), now())) return;
  log(LogLevel::kWarning, "syncer-waits", "waiting: " + text);
}

// Learners come and go one by one, so only a scale that lasts is worth a line. The first one must fit into a short run.
void Status::say_inner_scale() {
  constexpr Clock kSteps = 3;
  constexpr Seconds kFirstS = 0.5, kLaterS = 10.0;
  if (!settings().scale_inner || options().shard != 0) return;
  const InnerScale& scale = context().inner_scale();
  const Clock clock = context().progress().clock;
  if (differ_clearly(scale, lasting_.scale)) lasting_ = {scale, clock, now()};
  if (clock < lasting_.from_clock + kSteps) return;
  if (now() < lasting_.since + (said_scale_ ? kLaterS : kFirstS)) return;
  if (!differ_clearly(scale, said_scale_.value_or(InnerScale{}))) return;
  if (std::ranges::none_of(sessions_.live(), [](const Session& session) { return session.account->scalable; })) return;
  said_scale_ = scale;
  if (scale == InnerScale{}) return log(LogLevel::kInfo, "inner-scale", "the inner step has the script's own settings again");
  const std::string times = scale.rate == 1.0 ? "" : fmt::format("{:.3g} times ", scale.rate);
  log(LogLevel::kInfo, "inner-scale",
      fmt::format("for {}, the optimizer uses {}the script's learning rate, and any momentum to the power of {:.3g}. "
                  "--setting scale_inner=false turns that off",
                  count_text(fitter_.learners(), "learner"), times, scale.momentum_power));
}

std::string Status::waiting_text() const {
  const std::size_t live = sessions_.live_count();
  if (budget_.ended()) return fmt::format("the run has ended: its budget of max_tokens = {} is spent", settings().max_tokens);
  if (context().paused()) return "merging is paused; `diloco ctl` can resume it";
  if (!fragments_.layout()) return "no learner has joined yet";
  if (const auto missing = fragments_.without_weights(); missing > 0) {
    return fmt::format("{} of {} fragments have no weights yet{}", missing, fragments_.owned(), bootstrap_.why_no_source());
  }
  if (live < settings().min_quorum) {
    return fmt::format("{} of {} learners are connected (min_quorum); no outer step until then, {}", live, settings().min_quorum,
                       settings().mode == Mode::kLockstep ? "in lockstep they wait" : "learners keep training locally");
  }
  if (!sessions_.clock_now()) {
    const auto is_well = [this](const Session& one) {
      return one.finish.announced() || one.account->evaluates || sessions_.makes_steps(one);
    };
    if (std::ranges::all_of(sessions_.live(), is_well)) return {};
    return fmt::format("too few learners are making steps (min_quorum = {}); they are starting or stalled", settings().min_quorum);
  }
  // Rounds that follow each other as fast as the links allow are not stuck; say_pace() reports them.
  const auto uploads = [](const auto& entry) { return entry.second.uploads.arriving(); };
  const bool paced = pacer_.active() && (pacer_.busy_until() || now() - rate_.merged_at() < 2.0 * merging_.round_s() ||
                                         std::ranges::any_of(sessions_.all(), uploads));
  for (FragmentId p = 0; p < fragments_.size() && !paced; ++p) {
    if (fragments_[p].due_since != 0.0 && now() - fragments_[p].due_since > 1.0) {
      return fmt::format("fragment {} has been due for {:.1f} s, with {} and {} of {} of payload memory in use", p,
                         now() - fragments_[p].due_since, count_text(rounds_.size(), "open round"), bytes_text(memory_.usage().held),
                         bytes_text(options().payload_memory_bytes));
    }
  }
  return {};
}

// And the ledger, which is their sum.
void Status::add_learners(nlohmann::json& out) const {
  using nlohmann::json;
  std::map<Incarnation, const Session*> live;
  for (const Session& session : sessions_.live()) live[session.account->incarnation] = &session;
  const std::map<std::string, EntrySums> by_learner = sums_by_learner();
  EntrySums all;
  for (const auto& [learner, sums] : by_learner) all.add(sums);
  json learners = json::array();
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    if (ledger_.is_superseded(incarnation)) continue;
    const auto it = live.find(incarnation);
    const Session* session = it == live.end() ? nullptr : it->second;
    const std::uint64_t tokens = processed_by(account, fragments_.owned(account.fragments));
    const EntrySums& sums = by_learner.at(account.learner);
    const LinkCost cost = session ? session->link.cost() : LinkCost{};
    const Traffic traffic = pacer_.traffic_per_sync(session ? session->coarseness : 0, fragments_.coarseness());
    const bool finite = !account.loss || std::isfinite(*account.loss);
    std::uint64_t pending = 0;
    for (FragmentId p = 0; session && p < account.fragments; ++p) {
      if (fragments_.owns(p)) pending += account.tokens - std::min(account.tokens, account.merged_to[p]);
    }
    learners.push_back({{"id", account.learner},
                        {"incarnation", hex(incarnation)},
                        {"host", account.host},
                        {"pid", account.pid},
                        {"state", session ? (sessions_.stalled(*session) ? "stalled" : "live") : "gone"},
                        {"evaluating", session != nullptr && account.evaluates},
                        {"step", account.steps},
                        {"clock", account.clock},
                        {"tokens", account.tokens},
                        {"tokens_per_s", session ? session->pace.tokens_per_s() : 0.0},
                        {"step_s", session ? session->pace.step_s() : 0.0},
                        {"loss", account.loss && finite ? json(*account.loss) : json()},
                        {"loss_finite", finite},
                        {"script", account.script},
                        {"scalable", account.scalable},
                        {"rate_scale", account.rate_scale},
                        {"in_rounds", session ? session->merging.in_rounds() : 0.0},
                        {"upload_bytes_per_sync", traffic.up},
                        {"download_bytes_per_sync", traffic.down},
                        {"upload_s_per_sync", traffic.up_s(cost)},
                        {"download_s_per_sync", traffic.down_s(cost)},
                        {"finished", account.finished},
                        {"last_contact_s", now() - account.last_contact},
                        {"versions", versions_json(account.adopted)},
                        {"merged_fraction", tokens > 0 ? static_cast<double>(account.merged_tokens) / static_cast<double>(tokens) : 0.0},
                        {"pending_tokens", pending / std::max(1U, account.fragments)},
                        {"bad_payloads", account.bad_payloads},
                        {"outliers", guard_.outliers_of(account.learner)},
                        {"suspect", guard_.suspects(account.learner)},
                        {"lives", sums.incarnations},
                        {"ranks", session ? session->ranks : 0},
                        {"parts", session ? session->lanes.size() : 0},
                        {"parts_connected", session ? session->lanes_bound() : 0},
                        {"ledger", {{"processed", sums.processed}, {"merged", sums.merged}, {"discarded", sums.discarded}}}});
  }
  out["learners"] = learners;

  // Learners report what they discarded with their heartbeats, so the last term lags by up to a heartbeat; the exact
  // account is `diloco audit`.
  const std::uint64_t in_flight = tokens_in_flight();
  std::uint64_t accounted = all.merged + in_flight;
  for (const auto& [reason, tokens] : all.discarded) accounted += tokens;
  out["ledger"] = {{"processed", all.processed},
                   {"merged", all.merged},
                   {"in_flight", in_flight},
                   {"discarded", all.discarded},
                   {"outstanding", all.processed > accounted ? all.processed - accounted : 0}};
}

nlohmann::json Status::fragments_json() const {
  using nlohmann::json;
  json fragments = json::array();
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_.owns(p)) continue;
    fragments.push_back({{"index", p},
                         {"version", to_json(fragments_[p].version())},
                         {"numel", fragments_.plan().fragments[p].numel},
                         {"tensors", fragments_.plan().fragments[p].tensors.size()},
                         {"due", fragments_[p].due},
                         {"shard", fragments_.plan().fragments[p].shard}});
  }
  return fragments;
}

nlohmann::json Status::rounds_json() const {
  using nlohmann::json;
  json open = json::array();
  for (const auto& [number, round] : rounds_.all()) {
    json waiting_for = json::array();
    for (const auto& [id, session] : sessions_.all()) {
      if (session.control != 0 && round.waiting.contains(id)) waiting_for.push_back(session.account->learner);
    }
    const std::size_t complete = round.phase == RoundPhase::kCollecting ? rounds_.view_of(round).complete : round.members.size();
    const char* phase = round.phase == RoundPhase::kMerging      ? "merging"
                        : round.phase == RoundPhase::kPersisting ? "persisting"
                        : complete < round.quorum                ? "waits for its quorum"
                                                                 : "in its grace window";
    open.push_back({{"round", round.id},
                    {"fragment", round.fragment},
                    {"clock", round.clock},
                    {"age_s", now() - round.opened},
                    {"complete", complete},
                    {"pulled", round.pulled},
                    {"waiting_for", waiting_for},
                    {"text", fmt::format("round {} of fragment {} {}: {} of {} contributions (min_quorum {})", round.id, round.fragment,
                                         phase, complete, round.pulled.size(), round.quorum)}});
  }
  return open;
}

}  // namespace diloco::syncer_core
