#include "diloco/core/syncer/guard.h"

#include <fmt/format.h>

#include <algorithm>
#include <ranges>
#include <utility>

#include "diloco/core/syncer/event_line.h"

namespace diloco::syncer_core {
namespace {

constexpr double kGrossOutlier = 6.0;  // times the expected norm

bool is_gross(const Contribution& contribution) { return contribution.excess > kGrossOutlier && !contribution.spike_in; }

const Contribution* gross_outlier_in(const Account& account) {
  for (const auto& held : account.mailbox) {
    if (held && is_gross(*held)) return &*held;
  }
  return nullptr;
}

bool holds_an_outlier(const Account& account) {
  return std::ranges::any_of(account.mailbox, [](const auto& held) { return held && held->excess > 0.0; });
}

}  // namespace

std::size_t Guard::review(Round& round, bool memory_is_scarce) {
  const FragmentId p = round.fragment;
  const bool refuses = settings().outliers == Outliers::kRefuse;
  // The next round shows whether the others have followed, as they do when all raise their learning rate.
  const bool patient = refuses && settings().mode == Mode::kDecoupled && round.only == 0;
  const std::vector<Contribution*> candidates = note_candidates(round);
  for (Contribution* held : candidates) {
    held->excess = patient || norms_.settled(p) ? norms_.excess(p, held->incarnation) : 0.0;
    held->spike_in = held->excess > 0.0 ? norms_.spike_in(p, held->incarnation) : std::nullopt;
  }
  // A fault in one fragment spoils the gradients of all others, even where their norms do not show it.
  const auto in_doubt = [this](const Contribution* held) { return holds_an_outlier(ledger_.account(held->incarnation)); };
  // What is put off stays in memory. A round that then frees less than a quorum could leave no room for any other to open.
  const std::size_t sound = candidates.size() - static_cast<std::size_t>(std::ranges::count_if(candidates, in_doubt));
  const bool room = !memory_is_scarce || std::max<std::size_t>(sound, 1) >= settings().min_quorum;
  const bool can_wait = patient && room && (sound > 0 || rounds_.view_of(round).waited_for > 0);

  round.left_out.clear();
  for (Contribution* held : candidates) {
    const bool first_look = held->put_off_in == 0 || held->put_off_in == round.id;
    // A suspect's work must not become a whole round. If that round cannot wait, the doubt is settled now.
    const bool whole_round = patient && !can_wait && candidates.size() == 1 && held->excess == 0.0;
    const Contribution* gross = whole_round ? gross_outlier_in(ledger_.account(held->incarnation)) : nullptr;
    if ((can_wait || gross != nullptr) && first_look && in_doubt(held)) {
      round.left_out.insert(held->incarnation);
      if (std::exchange(held->put_off_in, round.id) == 0) record_outlier(*held, "put_off");
      if (gross != nullptr) refuse(*gross);
    } else if (held->excess == 0.0 || is_burst(*held)) {
      accept(*held);
    } else if (refuses) {
      round.left_out.insert(held->incarnation);
      refuse(*held);
    } else {
      norms_.reject(p, held->incarnation);
      record_outlier(*held, "merged");
      name(held->learner, finding_of(*held) + ", and it is merged unless you set outliers = refuse");
    }
  }

  const std::size_t members = candidates.size() - round.left_out.size();
  if (members == 0) return 0;
  norms_.end_round(p);
  ++closed_;
  return members;
}

// Until a learner has been merged, it may have other weights than the run.
void Guard::review_loss(const Session& session) {
  const Account& account = *session.account;
  if (!account.loss || account.merged_tokens == 0 || options().shard != 0) return;
  const auto text_of = [](const DistantLosses::Finding& finding) {
    return fmt::format("it reports a loss of {:.3g} beside the others' {:.3g}, as another tokenizer or other files would cause",
                       finding.loss, finding.of_others);
  };
  if (const auto finding = losses_.note(account.learner, *account.loss)) name(account.learner, text_of(*finding));
  const auto lasting = losses_.stays_far_above(account.learner, account.steps);
  if (!lasting || settings().outliers != Outliers::kRefuse || leases_.data_may_differ(account.learner)) return;
  name(account.learner, text_of(*lasting));
  const std::string why = fmt::format(
      "learner '{0}' is no longer merged, because {1}. Correct its data, or set outliers = warn if they differ by design. Then give "
      "`diloco ctl RUN readmit {0}` and start it again",
      account.learner, text_of(*lasting));
  log(LogLevel::kError, "refused-loss", why);
  verdicts_.expel_broken(session, why);
}

std::uint64_t Guard::outliers_of(const std::string& learner) const { return named_.contains(learner) ? named_.at(learner).outliers : 0; }

bool Guard::suspects(const std::string& learner) const {
  const auto named = named_.find(learner);
  return named != named_.end() && (closed_ < named->second.until_round || now() < named->second.until);
}

std::vector<Contribution*> Guard::note_candidates(const Round& round) {
  rates_.clear();
  for (const Session& session : sessions_.live()) rates_[session.account->incarnation] = session.presence.lr();
  const std::vector<Segment>& segments = fragments_[round.fragment].contribution.segments;
  std::vector<Contribution*> candidates;
  for (auto& [incarnation, account] : ledger_.accounts()) {
    auto& held = account.mailbox[round.fragment];
    if (!held || (round.only != 0 && incarnation != round.only)) continue;
    UpdateNorm update;
    for (std::size_t i = 0; i < segments.size(); ++i) {
      if (!segments[i].buffer) update.tensors.push_back({held->norms[i], static_cast<double>(segments[i].numel), segments[i].tensor});
    }
    update.steps = static_cast<double>(held->begin.c_steps);
    update.from = held->begin.from;
    update.to = held->begin.to;
    update.rate = rates_.contains(incarnation) ? rates_.at(incarnation) : 0.0;
    update.stride = account.scaled_stride();
    update.rate_scale = account.rate_scale;
    update.peak_stride = account.peak_stride;
    norms_.note(round.fragment, incarnation, std::move(update));
    candidates.push_back(&*held);
  }
  return candidates;
}

// A batch with rare tokens can make Adam move one tensor many times as far as usual. A wrong learning rate or other weights affect more.
bool Guard::is_burst(const Contribution& contribution) const {
  const auto is_another_outlier = [&](const auto& held) {
    const bool same_spike = held && contribution.spike_in && held->spike_in == contribution.spike_in;
    return held && held->excess > 0.0 && &*held != &contribution && !same_spike;
  };
  return !is_gross(contribution) && std::ranges::none_of(ledger_.account(contribution.incarnation).mailbox, is_another_outlier) &&
         !norms_.bursts_beside(contribution.begin.fragment, contribution.incarnation);
}

// The learner drops all its unmerged work, so whatever else has been put off goes too.
void Guard::refuse(const Contribution& contribution) {
  const std::string finding = finding_of(contribution);
  record_outlier(contribution, "refused");
  name(contribution.learner, finding + ", so it is left out and the learner is put back on the global weights");
  norms_.reject(contribution.begin.fragment, contribution.incarnation);
  norms_.restart(contribution.incarnation);
  Account& account = ledger_.account(contribution.incarnation);
  verdicts_.refuse_outlier(account, contribution.begin.fragment, finding);
  for (const auto& held : account.mailbox) {
    if (held && held->put_off_in != 0) verdicts_.refuse_outlier(account, held->begin.fragment, finding);
  }
}

void Guard::accept(const Contribution& contribution) {
  const FragmentId p = contribution.begin.fragment;
  norms_.accept(p, contribution.incarnation, contribution.excess > 0.0);
  if (!norms_.strays(p, contribution.incarnation)) return;
  name(contribution.learner, "for several syncs its updates have been much larger than the others', but they are still merged");
}

void Guard::record_outlier(const Contribution& contribution, const char* fate) {
  record(nlohmann::json{{"event", "outlier"},
                        {"learner", contribution.learner},
                        {"incarnation", hex(contribution.incarnation)},
                        {"fragment", contribution.begin.fragment},
                        {"ratio", contribution.excess},
                        {"fate", fate}});
}

// A fault that lasts is logged ever more rarely.
void Guard::name(const std::string& learner, const std::string& finding) {
  constexpr std::uint64_t kSuspectedSyncs = 8, kRarer = 8;
  constexpr Seconds kSuspectedS = 60.0;
  const bool again = suspects(learner);
  Named& named = named_[learner];
  ++named.outliers;
  named.until_round = closed_ + kSuspectedSyncs * fragments_.owned();
  named.until = now() + kSuspectedS;
  if (again && named.outliers < named.logged * kRarer) return;
  named.logged = named.outliers;
  log(LogLevel::kWarning, "outlier",
      fmt::format("learner '{}' is an outlier: {}. Check its loss, learning rate, data and hardware, and whether "
                  "it loaded other weights",
                  learner, finding));
}

std::string Guard::finding_of(const Contribution& contribution) const {
  const std::vector<Segment>& segments = fragments_[contribution.begin.fragment].contribution.segments;
  const auto norm = [&](std::size_t i) { return contribution.norms[i]; };
  const std::size_t worst = std::ranges::max(std::views::iota(std::size_t{0}, segments.size()), {}, norm);
  return fmt::format("the norm of its update is {:.0f} times the expected one, above all in '{}'", contribution.excess,
                     fragments_.layout()->tensors[segments[worst].tensor].name);
}

}  // namespace diloco::syncer_core
