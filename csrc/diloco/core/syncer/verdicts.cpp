#include "diloco/core/syncer/verdicts.h"

#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {

void Verdicts::refuse(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause) {
  Account& account = ledger_.account(contribution.incarnation);
  const std::string& learner = account.learner;
  const Begin& begin = contribution.begin;
  if (reason != DiscardReason::kStale && begin.clock > account.bad_until) {
    // Contributions that were staged before the learner heard of the refusal belong to the same incident, and count once.
    ++account.bad_payloads;
    account.bad_until = std::max(account.clock, begin.clock);
  }
  log(reason == DiscardReason::kStale ? LogLevel::kDebug : LogLevel::kWarning, "contribution-refused",
      fmt::format("refused learner '{}' on fragment {}, tokens {} to {}: {}", learner, begin.fragment, begin.from, begin.to, text));
  const Session* session = send_verdict(contribution, reason, text, cause.empty() ? reason_name(reason) : cause);
  // A learner that reads refused batches again fails twice on each bad one.
  const std::uint32_t accidents = account.rereads ? (account.bad_payloads + 1) / 2 : account.bad_payloads;
  if (!session || accidents < settings().max_bad_payloads) return;
  const std::string why =
      fmt::format("learner '{}' sent {} contributions that {} (max_bad_payloads); look at its loss, then start it again", learner,
                  account.bad_payloads, reason == DiscardReason::kNonfinite ? "were not finite" : "made no sense");
  expel(*session, {"ejected", why}, "ejected: too many bad contributions");
}

// Returns the session that was told, if the learner has one.
Session* Verdicts::send_verdict(const Contribution& contribution, DiscardReason reason, const std::string& text, const std::string& cause) {
  const std::string& learner = contribution.learner;
  const Begin& begin = contribution.begin;
  const bool readopt = reason != DiscardReason::kStale;
  ++refusals_[cause];
  if (readopt) {
    last_refused_[learner] = {context().counted().tokens, cause};
    const Account& account = ledger_.account(contribution.incarnation);
    write_offs_.on_refused(account, begin.from, std::min(begin.to, account.tokens));
  }
  if (constexpr std::size_t kMostNamed = 64; last_refused_.size() > kMostNamed) {
    last_refused_.erase(std::ranges::min_element(last_refused_, {}, [](const auto& one) { return one.second.first; }));
  }
  record(nlohmann::json{{"event", "refuse"},
                        {"learner", learner},
                        {"incarnation", hex(contribution.incarnation)},
                        {"fragment", begin.fragment},
                        {"from", begin.from},
                        {"to", begin.to},
                        {"reason", reason_name(reason)},
                        {"cause", cause},
                        {"text", text}});
  for (auto& [number, round] : rounds_.all()) {  // it may be asked again while the round is open
    if (round.fragment == begin.fragment) round.pulled.erase(learner);
  }
  Session* session = sessions_.of_incarnation(contribution.incarnation);
  if (!session) return nullptr;
  const Verdict verdict{begin.fragment, begin.from, begin.to, reason, readopt, text};
  send(session->control, MessageType::kVerdict, session, encode(verdict), begin.fragment);
  if (readopt) session->finish.write_off_all();  // It drops all its unmerged work.
  return session;
}

void Verdicts::refuse_outlier(Account& account, FragmentId p, const std::string& text) {
  if (const auto held = std::exchange(account.mailbox[p], std::nullopt)) send_verdict(*held, DiscardReason::kRefused, text, "outlier");
}

void Verdicts::refuse_held(Account& account, FragmentId p, const std::string& text) {
  auto& held = account.mailbox[p];
  if (!held) return;
  refuse_stale(*held, text);
  held.reset();
}

void Verdicts::expel(const Session& session, const Reject& reject, const std::string& why_it_left) {
  Account& account = *session.account;
  if (reject.code == "ejected" && settings().readmit_after_s > 0.0) ejected_[account.learner] = now() + settings().readmit_after_s;
  account.tombstoned = true;
  account.tombstone = reject.text;
  for (auto& held : account.mailbox) held.reset();
  for (auto& [number, round] : rounds_.all()) round.pulled.erase(account.learner);  // Its next incarnation is asked again.
  send(session.control, MessageType::kReject, &session, encode(reject));
  evictions_.end_session(session.id, why_it_left, true);
}

void Verdicts::expel_broken(const Session& session, const std::string& why) {
  broken_[session.account->learner] = why;
  expel(session, {"loss", why}, "ejected: its loss is far above the others'");
}

std::optional<std::string> Verdicts::why_broken(const std::string& learner) const {
  return broken_.contains(learner) ? std::optional(broken_.at(learner)) : std::nullopt;
}

std::optional<Seconds> Verdicts::barred_for(const std::string& learner) {
  std::erase_if(ejected_, [this](const auto& entry) { return now() >= entry.second; });
  const auto found = ejected_.find(learner);
  return found == ejected_.end() ? std::nullopt : std::optional(found->second - now());
}

}  // namespace diloco::syncer_core
