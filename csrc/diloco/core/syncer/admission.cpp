#include "diloco/core/syncer/admission.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <limits>

#include "diloco/core/admission.h"
#include "diloco/core/syncer/event_line.h"
#include "diloco/core/syncer/permissions.h"

namespace diloco::syncer_core {

namespace {

constexpr Seconds kProbeS = 2.0;  // how long the holder of a learner id may be silent while it is probed

// `codecs` as in HELLO. "param" is the parameters' own type, which everybody knows.
bool knows(const std::string& codecs, const std::string& codec) {
  return codec == "param" || fmt::format(" {} ", codecs).find(fmt::format(" {} ", codec)) != std::string::npos;
}

// Why no island whose ranks hold parts of the model can take part with these settings, or "".
std::string parts_refusal(const Settings& settings) {
  if (!settings.error_feedback) return {};
  return "error_feedback = true keeps what a whole copy left out, and the ranks of this island send parts of the model (FSDP or "
         "split_replicas); start the syncer with adopt = rebase and without error_feedback, or use DDP without split_replicas";
}

}  // namespace

void Admission::on_hello(const FrameEvent& frame) {
  const PeerId peer = frame.peer;
  const Header& header = frame.header;
  newcomer_gone(peer);  // only its last HELLO counts
  if (header.protocol != kProtocolVersion) {
    return reject(peer, "protocol",
                  fmt::format("this syncer speaks protocol {}, the learner speaks {}; install the same diloco version "
                              "on both sides",
                              kProtocolVersion, header.protocol));
  }
  std::string why;
  const auto hello = decode_hello(frame.payload, &why);
  if (!hello) return reject(peer, "malformed", "HELLO: " + why);
  if (hello->role != Role::kLearner) {
    const std::string text = "only the role 'learner' is spoken; 'operator' and 'monitor' are reserved";
    // A client whose request for the status was cut off asks for the protocol in this way, which deserves no warning.
    return hello->role == Role::kMonitor ? turn_away(peer, "role", text) : reject(peer, "role", text);
  }
  if (header.shard != options().shard || hello->shards != options().shards) {
    return reject(peer, "shard",
                  fmt::format("this is syncer shard {} of {}, the learner takes it for shard {} of {}; its list of addresses must name "
                              "every shard once, in the order of their --shard",
                              options().shard, options().shards, header.shard, hello->shards));
  }
  if (!may_be(frame.admitted_as, hello->learner_id)) {
    return reject(peer, "key",
                  fmt::format("learner_id: it is '{}', but its key is for '{}'; use that id, or have the line of this "
                              "key in the syncer's allow-list changed",
                              hello->learner_id, frame.admitted_as));
  }
  if (header.incarnation == 0) return reject(peer, "malformed", "HELLO: the incarnation is 0");
  if (sites_.keeps_out(peer, *hello)) return;
  if (const auto text = commands_.settings_difference(hello->settings); !text.empty()) return reject(peer, "settings", text);

  for (const std::string& codec : {settings().get("wire_dtype"), settings().get("downlink_dtype")}) {
    if (knows(hello->codecs, codec)) continue;
    return reject(peer, "codec",
                  fmt::format("this run sends {}, which learner '{}' does not know: it knows {}, this syncer {}; "
                              "install the same diloco version on both sides, or give the syncer a wire_dtype "
                              "and downlink_dtype that both know",
                              codec, hello->learner_id, hello->codecs, fmt::join(codec_names(), " ")));
  }
  if (const auto text = parts_refusal(settings()); hello->parts > 1 && !text.empty()) return reject(peer, "settings", text);

  if (const LedgerEntry* entry = ledger_.entry_of(header.incarnation)) {
    if (entry->learner != hello->learner_id) {
      return reject(
          peer, "learner_id",
          fmt::format("incarnation {} belongs to learner '{}', not '{}'", hex(header.incarnation), entry->learner, hello->learner_id));
    }
    if (entry->tombstoned) return reject(peer, "superseded", entry->tombstone);
  } else if (ledger_.retired().bars(header.incarnation)) {
    return reject(
        peer, "superseded",
        fmt::format("this process of learner '{}' was absent for so many restarts of others that the run no longer knows which of "
                    "its work is merged; start it again",
                    hello->learner_id));
  }
  if (const auto why = verdicts_.why_broken(hello->learner_id)) return reject(peer, "loss", *why);
  if (const auto left_s = verdicts_.barred_for(hello->learner_id)) {
    return reject(peer, "ejected",
                  fmt::format("learner '{}' was ejected and may join again in {:.0f} s (readmit_after_s), or "
                              "as soon as you readmit it with `diloco ctl`",
                              hello->learner_id, *left_s));
  }
  const bool invited = party_of(frame, options()) == Party::kInvitedSite;
  // The end of the old session must not let a newcomer in. This HELLO may be a dead process's last word, so it refuses nobody either.
  if (const Session* before = sessions_.of_peer(peer)) {
    if (before->account->incarnation == header.incarnation) put_off_newcomer(before->id);
    evictions_.end_session(before->id, "said HELLO again", false);
  }
  for (Session& session : sessions_.live()) {
    if (session.account->learner != hello->learner_id) continue;
    if (session.account->incarnation == header.incarnation) {
      put_off_newcomer(session.id);
      evictions_.end_session(session.id, "reconnected", true);
      break;
    }
    if (pending_hellos_.contains(session.id)) {  // the one that waits may be dead, or an earlier attempt of this one
      send(peer, MessageType::kRehello, nullptr, {});
      return;
    }
    pending_hellos_[session.id] = {peer, header, *hello, ++probes_, now() + kProbeS, invited};
    send(session.control, MessageType::kHeartbeat, &session, encode(Heartbeat{true, {}, 0.0})).transfer = probes_;
    return;
  }
  admit(peer, header, *hello, invited);
}

void Admission::on_lane(const FrameEvent& frame) {
  const PeerId peer = frame.peer;
  const Header& header = frame.header;
  Session* found = sessions_.find_live(header.session);
  const bool known = found && found->lane_token == header.transfer && may_be(frame.admitted_as, found->account->learner) &&
                     found->lanes.size() == header.parts && header.lane < found->lanes[header.part].peers.size();
  BulkLane* lane = known ? &found->lanes[header.part] : nullptr;
  if (!lane || lane->peers[header.lane] != 0) {
    send(peer, MessageType::kRehello, nullptr, {});
    emit(CutPeer{peer, "LANE with an unknown session or a wrong token"});
    // A rank that comes back has lost what was under way; the whole island starts afresh.
    if (lane && header.parts > 1) evictions_.end_session(header.session, fmt::format("part {} connected again", header.part), true);
    return;
  }
  Session& session = *found;
  lane->peers[header.lane] = peer;
  lane->watch.heard(header.lane, now());
  found->link.answered(now());
  sessions_.bind(peer, session);
  if (header.part > 0) {
    lane->liveness.start(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s);
    lane->downlink.reset(header.offset, settings().transfer_window_bytes());
    std::string why;
    const auto body = decode_lane(frame.payload, &why);
    if (!body) return violation(session, "LANE: " + why);
    lane->own_weights = body->own_weights;
    bind_part(session, *lane, body->part);
  }
  if (session.control != 0 && session.lanes_bound() == session.lanes.size()) complete_lanes(session);
}

// Only the answer proves that the holder is alive, because other frames may have left before it died. The answer may be queued behind them.
void Admission::hear_holder(const Session& session, const Header& header) {
  const auto found = pending_hellos_.find(session.id);
  if (found == pending_hellos_.end()) return;
  found->second.deadline = now() + kProbeS;
  if (header.type != MessageType::kHeartbeat || header.transfer != found->second.probe) return;
  const Account& holder = *session.account;
  reject(pending_hellos_.extract(found).mapped().peer, "duplicate_id",
         fmt::format("learner_id '{}' is taken by a live learner (host {}, pid {}); give every learner its own", holder.learner,
                     holder.host, holder.pid));
}

void Admission::admit_successor(SessionId holder) {
  const auto waiting = pending_hellos_.extract(holder);
  if (!waiting) return;
  const PendingHello& pending = waiting.mapped();
  if (const Session* there = sessions_.find_live(holder)) {
    const std::string why = fmt::format("learner '{}' was silent and has been replaced by a newcomer (host {}, pid {})",
                                        there->account->learner, pending.hello.host, pending.hello.pid);
    verdicts_.expel(*there, {"superseded", why}, "superseded");
  }
  admit(pending.peer, pending.header, pending.hello, pending.invited);
}

void Admission::put_off_newcomer(SessionId holder) {
  if (const auto waiting = pending_hellos_.extract(holder)) send(waiting.mapped().peer, MessageType::kRehello, nullptr, {});
}

void Admission::newcomer_gone(PeerId peer) {
  std::erase_if(pending_hellos_, [peer](const auto& entry) { return entry.second.peer == peer; });
}

// A holder of an id that has not answered in time gives way to the newcomer.
void Admission::expire_probes() {
  std::vector<SessionId> silent;
  for (const auto& [holder, pending] : pending_hellos_) {
    if (now() >= pending.deadline) silent.push_back(holder);
  }
  for (const SessionId holder : silent) admit_successor(holder);
}

TimePoint Admission::probes_end_at() const {
  TimePoint at = kNever;
  for (const auto& [holder, pending] : pending_hellos_) at = std::min(at, pending.deadline);
  return at;
}

void Admission::admit(PeerId peer, const Header& header, const Hello& hello, bool invited) {
  if (sessions_.live_count() >= settings().max_learners) {
    return reject(peer, "full",
                  fmt::format("max_learners = {} learners are here already; let one leave, or start the syncer with a larger max_learners",
                              settings().max_learners));
  }
  if (!ledger_.has_room_for(header.incarnation) && !ledger_.make_room(rounds_.incarnations_in_use())) {
    return reject(peer, "full",
                  fmt::format("this run has {} incarnations of learners, at most {} are remembered; "
                              "try again in ten minutes, when those that are gone have been retired",
                              ledger_.incarnations(), kMaxIncarnations));
  }
  const std::uint64_t counted = ledger_.counted_tokens(header.incarnation);
  const Budget::Doubt doubt = budget_.check_tokens(header.incarnation, hello, invited);
  if (doubt.is_fatal) return reject(peer, "tokens", doubt.why);
  bool first = !fragments_.layout();
  try {
    check_layout(hello.layout);
    if (!first && bootstrap_.never_began() && !growth_.fit(hello).difference.empty()) forget_run();
    first = !fragments_.layout();
    if (first) fragments_.begin_with(hello);
  } catch (const std::exception& error) {
    if (first) fragments_.clear();
    return reject(peer, "layout", error.what());
  }
  Growth::Fit fits = growth_.fit(hello);
  if (!fits.difference.empty()) {
    return reject(peer, growth_.fits_but_for_buffers(hello) ? "buffers" : "layout",
                  fits.difference +
                      "; every learner of a run trains the same model (for another "
                      "model start another syncer, or give diloco launch another --out)");
  }
  if (const auto text = memory_.shortage(sessions_.live_count() + 1); !text.empty()) {
    if (first) fragments_.clear();
    return reject(peer, "memory", text);
  }
  if (first) fragments_.announce_layout();
  if (lineage_.fenced_by(peer, header.incarnation, hello, growth_.known_fragments(hello, fits))) return;
  // An earlier incarnation of the syncer may have used this epoch. An unknown learner that has seen an epoch shows that.
  const bool known = ledger_.entry_of(header.incarnation) != nullptr;
  if (epoch() == 0 || hello.highest_epoch > epoch() || (hello.highest_epoch == epoch() && !known)) {
    bump_epoch(hello.highest_epoch + 1);
  }

  bootstrap_.meet_source(hello);
  if (const auto names = known ? std::vector<std::string>{} : fragments_.compare_fixed(hello, invited); !names.empty()) {
    return reject(peer, "frozen",
                  fmt::format("expected the frozen tensors of the run, got other values in {}. Load the same base model everywhere, and "
                              "set a seed before you build a model whose frozen tensors are random",
                              name_list(names)));
  }
  commands_.keep_fixed(hello.settings);
  Session& session = open_session(peer, header, hello, fits);
  Account& account = *session.account;
  account.invited = invited;
  if (!doubt.why.empty()) {
    log(LogLevel::kWarning, "refused-tokens", doubt.why);
    account.miscounted_to = account.tokens;
    write_offs_.on_refused(account, std::max(counted, account.tokens - std::min(account.tokens, hello.largest_step)), account.tokens);
  }
  write_offs_.on_joined(account);
  greet(peer, session, fits);
}

// `fits`: as the run is now; the learner's coming may make it grow.
Session& Admission::open_session(PeerId peer, const Header& header, const Hello& hello, Growth::Fit& fits) {
  Account& account = ledger_.account_for(header.incarnation, hello);
  Session& session = sessions_.open(peer, account);
  // The WELCOME may take long on a slow link; who was given up on it before has longer, as long as a learner waits for it.
  session.liveness.start(now(), settings().heartbeat_interval_s, settings().heartbeat_timeout_s,
                         settings().heartbeat_timeout_s * (1 + std::min(account.unheard, 5u)));
  session.pace = StepPace(hello, now());
  for (;; fits = growth_.fit(hello)) {  // several additions may be due at once
    account.fragments = fits.fragments;
    session.beyond = fits.beyond;
    session.beyond_adopted = !fits.beyond.empty() && hello.adopted.size() > fits.fragments && !hello.adopted[fits.fragments].none();
    if (!growth_.grow_if_agreed(session.id)) break;
  }
  sessions_.fit_to_plan(session);
  const std::uint32_t reported = growth_.known_fragments(hello, fits);
  for (FragmentId p = 0; p < reported; ++p) {
    if (fragments_.owns(p)) session.adopted[p] = hello.adopted[p];
  }
  account.adopted = session.adopted;
  session.digests = hello.digests;
  session.ranks = hello.ranks;
  session.source = hello.source;
  session.contributors = hello.contributors;
  fitter_.recall(hello.rule_state);
  session.gives_state = hello.gives_state;
  session.link.welcomed(now());
  session.coarseness = coarseness_for_bits(settings().wire_bits);
  session.lanes.resize(hello.parts);
  if (hello.parts > 1) session.tensors = indices_in(*fragments_.layout(), hello.layout);
  for (BulkLane& lane : session.lanes) {
    lane.peers.resize(settings().lanes);
    lane.uplink.reset(settings().lanes, settings().chunk_bytes);
    lane.uplink_credit.reset(settings().transfer_window_bytes(), settings().transfer_window_bytes());
  }
  session.lanes.front().downlink.reset(hello.downlink_credit, settings().transfer_window_bytes());
  session.lanes.front().own_weights = hello.own_weights;
  if (hello.parts > 1) bind_part(session, session.lanes.front(), hello.part);
  sessions_.bind(peer, session);

  // From an earlier incarnation of the syncer; what the recovered weights contain comes with the anchors, but a contribution
  // from before what the learner knows to be merged is a repetition in any case.
  for (FragmentId p = 0; p < reported; ++p) {
    if (fragments_.owns(p)) account.merged_to[p] = std::max(account.merged_to[p], hello.merged_to[p]);
  }
  return session;
}

void Admission::greet(PeerId peer, Session& session, const Growth::Fit& fits) {
  const Account& account = *session.account;
  Welcome welcome = fragments_.outline({fits.tensors, account.fragments});
  welcome.lane_token = session.lane_token;
  std::copy_n(account.merged_to.begin(), account.fragments, welcome.merged_to.begin());
  if (options().shards > 1) welcome.card = card();
  welcome.inner_scale = session.inner_scale = context().inner_scale();
  session.welcomed_at = welcome.versions;
  rounds_.for_each_held([&](const Contribution& held) {
    if (held.incarnation == account.incarnation && session.has(held.begin.fragment)) {
      welcome.held.emplace_back(held.begin.fragment, held.begin.to);
    }
  });
  send(peer, MessageType::kWelcome, &session, encode(welcome));
  record(nlohmann::json{{"event", "join"},
                        {"learner", account.learner},
                        {"incarnation", hex(account.incarnation)},
                        {"host", account.host},
                        {"pid", account.pid},
                        {"epoch", epoch()}});
  log(LogLevel::kInfo, fmt::format("learner '{}' joined (host {}, pid {})", account.learner, account.host, account.pid));
  growth_.say_fit(account.learner, fits);
  bootstrap_.maybe_recover(session);
}

ShardCard Admission::card() {
  if (incarnation_ == 0) incarnation_ = options().random() | 1;
  ShardCard card{incarnation_, context().uptime(), std::numeric_limits<std::uint64_t>::max(), {}, 0.0, commands_.ordered_settings()};
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const auto state = fragments_.newest(p);
    if (fragments_.owns(p)) card.outer_steps = std::min(card.outer_steps, state ? state->version.n : 0);
  }
  const PresenceNotes* last = nullptr;
  for (const Session& session : sessions_.live()) {
    const PresenceNotes& heard = session.presence;
    if (!heard.siblings().empty() && (!last || heard.heartbeat_at() > last->heartbeat_at())) last = &heard;
  }
  if (last) card.siblings = last->siblings(), card.siblings_age_s = now() - last->heartbeat_at();
  return card;
}

void Admission::bump_epoch(std::uint64_t at_least) {
  const bool first = epoch() == 0;
  context().next_epoch(at_least);
  if (first) return;
  log(LogLevel::kWarning, "new-epoch",
      fmt::format("a learner has seen a later epoch, which is normal after a restart; the syncer epoch is now {}", epoch()));
  for (auto& [incarnation, account] : ledger_.accounts()) {  // bases of an earlier epoch are not merged
    for (FragmentId p = 0; p < account.mailbox.size(); ++p) verdicts_.refuse_held(account, p, "the epoch has changed");
  }
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (!fragments_[p].state) continue;
    fragments_[p].state = in_epoch(*fragments_[p].state, epoch());
    fragments_[p].retained.clear();
    fragments_[p].change.reset();  // A learner's copy of its base may be from another incarnation with this epoch.
    publisher_.publish(p, fragments_[p].round, fragments_[p].clock);
  }
}

void Admission::forget_run() {
  log(LogLevel::kWarning, "run-begins-anew",
      "the first learner left before all its weights had arrived, and this one has another model: the run "
      "begins anew with it");
  record(nlohmann::json{{"event", "forget"}});
  rounds_.clear();
  fragments_.clear();
  sessions_.sweep();  // they point into the accounts
  ledger_.clear();
  write_offs_.clear();
  publisher_.forget_deliveries();
  bootstrap_.forget_election();
  context().leave_epochs(0);  // versions of the two models never share a name
}

// From the order of HELLO's tensors to the run's.
void Admission::bind_part(Session& session, BulkLane& lane, const Part& part) {
  if (part.size() != session.tensors.size()) {
    return violation(session, fmt::format("part {} names {} tensors, the model has {}", &lane - session.lanes.data(), part.size(),
                                          session.tensors.size()));
  }
  lane.part.resize(part.size() - static_cast<std::size_t>(std::ranges::count(session.tensors, kNotInRun)));
  for (std::size_t i = 0; i < part.size(); ++i) {
    if (session.tensors[i] < lane.part.size()) lane.part[session.tensors[i]] = part[i];
  }
}

// A replay needs the parts, too, to read such contributions.
void Admission::lay_out_blocks(Session& session, const std::vector<Part>& parts, const std::vector<std::vector<bool>>& owned) {
  for (FragmentId p = 0; p < session.fragments(); ++p) {
    if (!fragments_.owns(p) || !has_blocks(fragments_[p].contribution)) continue;
    session.parted[p] = std::make_shared<PartedLayout>(*fragments_.layout(), fragments_[p].contribution, parts, owned);
  }
  if (session.parted.empty()) return;
  nlohmann::json all = nlohmann::json::array();
  for (const Part& part : parts) {
    nlohmann::json& boxes = all.emplace_back(nlohmann::json::array());
    for (const Box& box : part) boxes.push_back(box.absent ? nlohmann::json::array() : nlohmann::json::array({box.offset, box.shape}));
  }
  record(nlohmann::json{{"event", "parts"}, {"incarnation", hex(session.account->incarnation)}, {"parts", all}});
}

void Admission::complete_lanes(Session& session) {
  if (session.lanes.size() > 1) {
    std::vector<Part> parts;
    parts.reserve(session.lanes.size());
    for (const BulkLane& lane : session.lanes) parts.push_back(lane.part);
    Layout own = *fragments_.layout();  // without what the run has added since
    own.tensors.resize(std::min(own.tensors.size(), parts.front().size()));
    if (const std::string fault = parts_fault(own, parts); !fault.empty()) {
      reject(session.control, "parts",
             fmt::format("the ranks of '{}' do not hold the model between them: {}", session.account->learner, fault));
      return evictions_.end_session(session.id, "its parts are not the model", true);
    }
    const auto owned = owners(parts);
    for (std::size_t part = 0; part < owned.size(); ++part) session.lanes[part].owned = owned[part];
    lay_out_blocks(session, parts, owned);
    log(LogLevel::kInfo, fmt::format("learner '{}': all {} parts of its {} ranks are connected", session.account->learner,
                                     session.lanes.size(), session.ranks));
  }
  session.whole = true;
  publisher_.line_up(session);
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (fragments_[p].state) publisher_.queue_image(session, p);
  }
  session.link.mark_joining();
  publisher_.pump(session);
  bootstrap_.elect_anchors();
}

}  // namespace diloco::syncer_core
