#include "diloco/core/syncer/uploads.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

void Uploads::on_begin(Session& session, BulkLane& lane, const Header& header, const Begin& begin) {
  if (lane.uplink.begun(header)) return on_transfer(session, lane, header, lane.uplink.follow(header));
  const FragmentId p = begin.fragment;
  if (!session.has(p)) {
    return violation(session, fmt::format("BEGIN for fragment {}; the plan has {}", p, session.fragments()));
  }
  if (!fragments_.owns(p)) {
    return violation(session, fmt::format("BEGIN for fragment {} of syncer shard {}; this is shard {}", p,
                                          fragments_.plan().fragments[p].shard, options().shard));
  }
  if (begin.kind != PayloadKind::kContribution && begin.kind != PayloadKind::kAnchor) {
    return violation(session, "a learner may not send versions of the weights");
  }
  if (!lane.part.empty() && &lane != &session.lanes.front()) return gather(session, lane, header, begin, true);
  if (lane.peers.size() > 1 && lane.uplink.arriving(p, begin.kind)) {  // With a single connection, the reassembly detects this.
    return violation(session, fmt::format("fragment {} is begun twice", p));
  }
  bool keep = true;
  if (begin.kind == PayloadKind::kAnchor) {
    keep = fragments_[p].init.is_from(session.id);
  } else {
    if (!session.pulls.has(p)) return violation(session, fmt::format("contribution to fragment {} without a PULL", p));
    session.link.upload_began(p, now());
    if (begin.from >= begin.to || begin.c_steps == 0) {
      return violation(session, fmt::format("contribution of {} steps over tokens [{}, {})", begin.c_steps, begin.from, begin.to));
    }
    if (fragments_[p].state && begin.base > fragments_[p].state->version) {
      return violation(session, fmt::format("base version {} of fragment {} is in the future; the newest is {}", to_string(begin.base), p,
                                            to_string(fragments_[p].state->version)));
    }
  }
  if (!lane.part.empty()) return gather(session, lane, header, begin, keep);
  const PayloadLayout& expected = fragments_[p].upload(begin);
  arrivals_.keep_at_least(sessions_.live_count() * fragments_[p].contribution.bytes);  // The next round reuses the buffers of this one.
  Reassembly::Sink sink;
  if (begin.kind == PayloadKind::kContribution) {
    const auto screen = std::make_shared<ArrivalScreen>(expected);
    session.uploads.screens_[p] = screen;
    sink = [screen](std::uint64_t offset, Bytes bytes) { screen->arrived(offset, bytes); };
  }
  on_transfer(session, lane, header, lane.uplink.begin(header, begin, expected.bytes, keep, arrivals_, std::move(sink)));
}

bool Uploads::on_chunk(Session& session, BulkLane& lane, const Header& header, Bytes payload) {
  lane.uplink_credit.receive(payload.size());
  const std::uint64_t framing = is_mostly_zeros(header, payload.size(), settings().chunk_bytes) ? kHeaderBytes : 0;
  session.link.uploaded(header.fragment, payload.size() + framing, now());
  context().up_cap().pass(payload.size(), settings().bandwidth_cap_bytes_per_s, now());
  Reassembly::Outcome outcome = lane.uplink.chunk(header, payload);
  const bool ends = !outcome.error.empty() || outcome.complete;
  on_transfer(session, lane, header, std::move(outcome));
  if (session.control != 0) grant(session, lane);
  return ends;
}

// If the mailbox has a contribution of this learner, the round merges that. Otherwise the learner may be asked again.
void Uploads::on_miss(Session& session, const BulkLane& lane, FragmentId p, bool idle) {
  if (&lane != &session.lanes.front()) {  // a rank no longer has the copy that the others send
    for (const auto kind : {PayloadKind::kContribution, PayloadKind::kAnchor}) {
      give_up_gathering(session, p, kind, fmt::format("part {} no longer has its copy", &lane - session.lanes.data()));
    }
    return;
  }
  const bool answered =
      session.uploads.gathering_.contains({p, PayloadKind::kContribution}) || lane.uplink.arriving(p, PayloadKind::kContribution);
  if (!session.has(p) || !session.pulls.has(p) || answered) {
    return violation(session, fmt::format("MISS of fragment {} without a PULL to answer", p));
  }
  session.end_pull(p);
  session.finish.write_off(p);
  auto& held = session.account->mailbox[p];
  if (held) held->given_up = true;
  for (auto& [number, round] : rounds_.all()) {
    if (round.fragment != p) continue;
    round.waiting.erase(session.id);
    if (held) continue;
    if (idle && settings().mode == Mode::kLockstep && round.phase == RoundPhase::kCollecting) {
      round.idle.insert(session.account->learner);
      rounds_.lower_quorum(round, fragments_.quorum_of(p) - std::min<std::size_t>(round.idle.size(), fragments_.quorum_of(p) - 1));
    } else {
      round.pulled.erase(session.account->learner);
    }
  }
}

void Uploads::on_screen_done(const ScreenDone& done) {
  auto job = rounds_.end_job(done.job);
  if (!job) return;
  Contribution& contribution = job->contribution;
  const FragmentId p = contribution.begin.fragment;
  Account& account = ledger_.account(contribution.incarnation);
  for (Session& session : sessions_.live()) {
    if (session.account != &account || session.pulls.has(p)) continue;
    for (auto& [number, round] : rounds_.all()) {
      if (round.fragment == p) round.waiting.erase(session.id);
    }
  }
  contribution.norms = done.result.norms;
  if (!done.result.finite) {
    return verdicts_.refuse(contribution, DiscardReason::kNonfinite, "the contribution holds NaN or Inf" + largest_tensor(contribution));
  }
  if (account.tombstoned) return;
  contribution.norm = total_norm(contribution.norms);
  if (contribution.begin.base.epoch != epoch()) {
    return verdicts_.refuse_stale(
        contribution, fmt::format("its base version {} is of another epoch than {}", to_string(contribution.begin.base), epoch()));
  }
  if (fragments_.too_stale(contribution.begin.base, p)) {
    return verdicts_.refuse_stale(
        contribution, fmt::format("its base version {} is too far behind {} (max_staleness)", to_string(contribution.begin.base),
                                  fragments_[p].state ? to_string(fragments_[p].state->version) : "what is coming"));
  }
  // Tokens in a running merge count as merged, which they will be unless that merge fails.
  std::uint64_t merged_to = account.merged_to[p];
  for (const auto& [number, round] : rounds_.all()) {
    if (round.fragment != p) continue;
    for (const auto& member : round.members) {
      if (member.incarnation == account.incarnation) merged_to = std::max(merged_to, member.begin.to);
    }
  }
  if (contribution.begin.from < merged_to) {
    return verdicts_.refuse_stale(contribution, fmt::format("tokens before {} are merged already", merged_to));
  }
  // This check comes after those for staleness. A repeated answer to an earlier request has an old anchor too, and is not the learner's
  // fault.
  if (const Implausible what = implausible(contribution); !what.text.empty()) {
    return verdicts_.refuse(contribution, DiscardReason::kRefused, what.text, what.cause);
  }
  if (const std::string text = buffers_.review(contribution, done.result.peaks); !text.empty()) {
    return verdicts_.refuse(contribution, DiscardReason::kRefused, text, "buffer");
  }
  auto& held = account.mailbox[p];
  if (held && (contribution.begin.from > held->begin.from || contribution.begin.to <= held->begin.to)) {
    return verdicts_.refuse_stale(contribution, "it does not contain the contribution that is held already");
  }
  const std::uint64_t asked_in = contribution.begin.round;
  const Round* round = rounds_.find(asked_in);
  if (asked_in != 0 && (!round || round->phase != RoundPhase::kCollecting)) {
    record(nlohmann::json{{"event", "late"}, {"learner", account.learner}, {"fragment", p}, {"round", asked_in}});
  }
  if (held) contribution.put_off_in = held->put_off_in;
  held = std::move(contribution);
}

void Uploads::grant(Session& session, BulkLane& lane) {
  if (!context().up_cap().open(now())) return;
  const bool first = &lane == &session.lanes.front();
  if (const auto total = lane.uplink_credit.announce(settings().chunk_bytes)) {
    send(first ? session.control : lane.first(), MessageType::kCredit, &session, {}, 0, *total);
  }
}

void Uploads::on_transfer(Session& session, BulkLane& lane, const Header& header, Reassembly::Outcome outcome) {
  if (!outcome.error.empty()) return violation(session, outcome.error);
  if (!outcome.complete) return;
  if (session.lanes.size() > 1) {
    const auto filled = lane.filling.extract(header.transfer);
    const std::shared_ptr<Gathering> upload = filled ? filled.mapped() : nullptr;
    if (!upload || upload->given_up || --upload->left > 0) return;  // an upload is complete with its last part
    session.uploads.gathering_.erase({upload->begin.fragment, upload->begin.kind});
    outcome.complete = upload->begin;
    outcome.bytes = std::move(upload->whole);
  }
  const Begin& begin = *outcome.complete;
  const FragmentId p = begin.fragment;
  if (begin.kind == PayloadKind::kAnchor) return bootstrap_.on_anchor(session, begin, std::move(outcome.bytes));

  const OpenPulls::Request asked = session.end_pull(p);
  const Account& account = *session.account;
  const auto parted = session.parted_of(begin);
  const JobId job =
      rounds_.start_job({p, 0, {account.learner, account.incarnation, begin, outcome.bytes, {}, asked.at, now(), asked.adopted, parted}});
  const auto begun = session.uploads.screens_.extract(p);
  std::shared_ptr<ArrivalScreen> screen = begun ? begun.mapped() : nullptr;
  if (parted) screen = std::make_shared<ArrivalScreen>(*parted);
  if (!screen) screen = std::make_shared<ArrivalScreen>(fragments_[p].upload(begin));  // gathered from parts
  emit(RunScreen{job, std::move(screen), std::move(outcome.bytes)});
}

// Begins one rank's part of an island's upload. The leader's part comes first and names the copy, and the other ranks are then asked for
// their parts of the same copy.
void Uploads::gather(Session& session, BulkLane& lane, const Header& header, const Begin& begin, bool keep) {
  const FragmentId p = begin.fragment;
  const auto part = static_cast<std::size_t>(&lane - session.lanes.data());
  const PayloadLayout& payload = fragments_[p].upload(begin);
  const auto parted = session.parted_of(begin);
  if (!parted && has_blocks(payload)) return violation(session, fmt::format("BEGIN for fragment {} before all parts are connected", p));
  const auto key = std::pair(p, begin.kind);
  const auto found = session.uploads.gathering_.find(key);
  std::shared_ptr<Gathering> whole = found == session.uploads.gathering_.end() ? nullptr : found->second;
  if (part == 0 && keep) {
    if (whole) return violation(session, fmt::format("fragment {} is begun twice", p));
    whole = std::make_shared<Gathering>();
    whole->begin = begin;
    whole->whole = Buffer::make(parted ? parted->bytes() : payload.bytes);
    whole->left = static_cast<std::uint32_t>(session.lanes.size());
    whole->begun.resize(session.lanes.size());
    session.uploads.gathering_[key] = whole;
    for (std::size_t other = 1; other < session.lanes.size(); ++other) {
      BulkLane& asked = session.lanes[other];
      Pull pull;
      pull.kind = begin.kind;
      pull.fragment = p;
      pull.round = begin.round;
      pull.clock = begin.clock;
      pull.step = begin.step;
      pull.base = begin.base;
      send(asked.first(), MessageType::kPull, &session, encode(pull), p, asked.uplink_credit.grant_now());
    }
  }
  if (part > 0 && whole) {
    if (whole->begun[part]) return violation(session, fmt::format("part {} of fragment {} is begun twice", part, p));
    const Begin& first = whole->begin;
    if (begin.base != first.base || begin.step != first.step || begin.c_steps != first.c_steps ||
        header.incarnation != session.account->incarnation) {
      return violation(session, fmt::format("part {} of fragment {} is of incarnation {:016x}, base {}, step {} ({} of its "
                                            "steps new), part 0 of {:016x}, {}, {} ({})",
                                            part, p, header.incarnation, to_string(begin.base), begin.step, begin.c_steps,
                                            session.account->incarnation, to_string(first.base), first.step, first.c_steps));
    }
  }
  if (whole) whole->begun[part] = true;  // If the upload is no longer wanted, its bytes are only counted.
  if (whole) lane.filling[header.transfer] = whole;
  const auto map = parted ? nullptr : std::make_shared<const PartMap>(lane.map(*fragments_.layout(), payload));
  Reassembly::Sink sink;
  if (whole) {
    sink = [parted, map, whole, part](std::uint64_t offset, std::span<const std::byte> bytes) {
      if (whole->given_up) return;
      parted ? parted->keep(part, offset, bytes, whole->whole->data()) : map->scatter(offset, bytes, whole->whole->data());
    };
  }
  on_transfer(
      session, lane, header,
      lane.uplink.begin(header, begin, parted ? parted->bytes_sent_by(part) : map->bytes(), /*keep=*/false, arrivals_, std::move(sink)));
}

void Uploads::give_up_gathering(Session& session, FragmentId p, PayloadKind kind, const std::string& why) {
  const auto it = session.uploads.gathering_.find({p, kind});
  if (it == session.uploads.gathering_.end()) return;
  it->second->given_up = true;
  it->second->whole.reset();
  session.uploads.gathering_.erase(it);
  log(LogLevel::kWarning, "upload-dropped",
      fmt::format("what '{}' sent of fragment {} does not count: {}", session.account->learner, p, why));
  if (kind == PayloadKind::kAnchor) {
    fragments_[p].init.give_up(session.id);
    return bootstrap_.elect_anchors();
  }
  session.end_pull(p);
  for (auto& [number, round] : rounds_.all()) {  // it is asked again
    if (round.fragment != p) continue;
    round.waiting.erase(session.id);
    round.pulled.erase(session.account->learner);
  }
}

// Returns why a finite contribution cannot come from a healthy learner of this run. The text is empty if it can.
Uploads::Implausible Uploads::implausible(const Contribution& contribution) const {
  const Begin& begin = contribution.begin;
  if (begin.base < contribution.asked_from) {
    return {"anchor", fmt::format("it is a change to version {}; the learner had adopted {} when it was asked", to_string(begin.base),
                                  to_string(contribution.asked_from))};
  }
  if (const std::uint64_t tokens = begin.to - begin.from; tokens / begin.c_steps > settings().max_tokens_per_step) {
    return {"tokens", fmt::format("it claims {} tokens in {} steps, more than max_tokens_per_step = {}; count each token once, "
                                  "or raise that setting",
                                  tokens, begin.c_steps, settings().max_tokens_per_step)};
  }
  if (std::string text = budget_.check_tokens(contribution); !text.empty()) return {"tokens", std::move(text)};
  const double norm = contribution.norm, most = fragments_[begin.fragment].usual.most(settings().max_norm_ratio, begin.c_steps);
  if (norm <= most) return {};
  return {"norm", fmt::format("its norm is {:.3g}{}; after {} steps at most {:.3g} is plausible here, {:g} times what is usual "
                              "(max_norm_ratio)",
                              norm, largest_tensor(contribution), begin.c_steps, most, settings().max_norm_ratio)};
}

// Returns ", in 'NAME'" for the first tensor that is not finite, or else for the one with the largest norm.
std::string Uploads::largest_tensor(const Contribution& contribution) const {
  const auto& norms = contribution.norms;
  const auto less = [](double a, double b) { return std::isfinite(a) && !(b <= a); };
  const auto worst = std::max_element(norms.begin(), norms.end(), less);
  if (worst == norms.end()) return {};
  const Segment& segment = fragments_[contribution.begin.fragment].contribution.segments[static_cast<std::size_t>(worst - norms.begin())];
  return fmt::format(", in '{}'", fragments_.layout()->tensors[segment.tensor].name);
}

}  // namespace diloco::syncer_core
