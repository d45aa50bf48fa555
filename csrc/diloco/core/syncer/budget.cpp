#include "diloco/core/syncer/budget.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::syncer_core {

namespace {

std::uint64_t increase(std::uint64_t from, std::uint64_t to) { return to - std::min(from, to); }

}  // namespace

bool Budget::spent() const { return context().counted().reached(settings().max_tokens); }

// A contribution can arrive before the STEP that counts its tokens.
bool Budget::spent_with(const std::vector<Contribution>& members) const {
  RunProgress with_members = context().counted();
  for (const Contribution& member : members) {
    with_members.add(member.begin.to - std::min(member.begin.to, ledger_.account(member.incarnation).tokens));
  }
  return with_members.reached(settings().max_tokens);
}

// Every control message tells the progress. With a budget, a heartbeat goes out at its end, and from shard 0 for each thousandth of it.
bool Budget::progress_is_news(const Session& session, std::uint64_t told_tokens) const {
  constexpr std::uint64_t kParts = 1000;
  const std::uint64_t told = RunProgress::of(session.account->tokens, told_tokens).tokens, counted = context().counted().tokens;
  if (settings().max_tokens == 0 || told >= settings().max_tokens) return false;
  return spent() || counted < told || (options().shard == 0 && counted - told > settings().max_tokens / kParts);
}

// At the end of the budget: until when learners that have not finished yet are waited for, or 0 if none is. They get the time of
// a few steps and a checkpoint, but leave half of their time limit to those that wait.
TimePoint Budget::awaited_until() const {
  constexpr Seconds kCheckpointS = 30.0;
  if (!spent() || ended_) return 0.0;
  Seconds patience = 0.0;
  for (const Session& session : sessions_.live()) {
    if (session.finish.announced() || session.pace.steps() == 0) continue;
    patience = std::max(patience, kCheckpointS + stall_after_s(session.pace.step_s()));
  }
  if (patience == 0.0) return 0.0;
  TimePoint until = kNever;
  for (const Session& session : sessions_.live()) {
    if (const auto& stay = session.finish.stay()) until = std::min(until, stay->since + std::min(patience, stay->limit_s / 2));
  }
  return until;
}

// The budget is spent, somebody waits for the final weights, and nobody is waited for any more. No scheduled round opens.
bool Budget::run_is_ending() const { return ended_ || (spent() && sessions_.somebody_stays() && now() >= awaited_until()); }

// One outsized step would vanish in the mean of a long absence, so HELLO names the largest.
Budget::Doubt Budget::check_tokens(Incarnation incarnation, const Hello& hello, bool invited) {
  std::uint64_t tokens = hello.tokens;
  for (const std::uint64_t to : hello.merged_to) tokens = std::max(tokens, to);
  const std::uint64_t counted = ledger_.counted_tokens(incarnation);
  const std::uint64_t other_steps = std::max<std::uint64_t>(1, increase(hello.largest_step > 0 ? 1 : 0, hello.steps));
  StepSizes sizes = sizes_;
  for (const std::uint64_t step : {increase(hello.largest_step, tokens) / other_steps, hello.largest_step}) {
    const bool may_be_new = step <= increase(counted, tokens);
    const std::string why = sizes.doubt(step, settings(), invited);
    if (may_be_new && !why.empty()) {
      const bool is_slip = !invited && increase(counted, tokens) / 2 < hello.largest_step;
      return doubt(hello.learner_id, std::max(step, hello.largest_step), why, is_slip);
    }
    sizes.believe(step);
  }
  sizes_ = sizes;
  return {};
}

Budget::Doubt Budget::check_tokens(Session& session, const Step& step) {
  const std::uint64_t steps = std::max<std::uint64_t>(1, increase(session.pace.steps(), step.steps));
  const std::uint64_t tokens = increase(session.pace.tokens(), step.tokens) / steps;
  if (tokens == 0) return {};
  RisingSteps& own = session.budget.steps_;
  own.add(tokens);
  const std::string& learner = session.account->learner;
  if (const auto why = sizes_.doubt(tokens, settings(), session.account->invited); !why.empty()) {
    return doubt(learner, tokens, why, !session.account->invited && session.account->miscounted_to == 0);
  }
  if (const auto why = sizes_.doubt_rise(tokens, settings(), own); !why.empty() && !is_alone(learner)) {
    return {doubt(learner, tokens, why).why, true};
  }
  if (const auto why = sizes_.doubt(tokens, settings(), true); !why.empty() && options().shard == 0 && !is_alone(learner)) {
    log(LogLevel::kWarning, "tokens-rising", doubt(learner, tokens, why).why + ". The count is believed, and spends the budget");
  }
  sizes_.believe(tokens, own);
  if (own.rises() == RisingSteps::kTelling && options().shard == 0) {
    log(LogLevel::kWarning, "tokens-rising",
        fmt::format("learner '{}' has counted more tokens at each of {} steps, and now {}. Unless its batches grow, count only the tokens "
                    "of the step itself and not a running total",
                    learner, own.rises(), tokens));
  }
  return {};
}

// It may have overtaken the STEP that reports its last tokens.
std::string Budget::check_tokens(const Contribution& contribution) const {
  const Account& account = ledger_.account(contribution.incarnation);
  const Begin& begin = contribution.begin;
  const std::uint64_t unreported_steps = std::clamp<std::uint64_t>(increase(account.clock, begin.clock), 1, begin.c_steps);
  if (begin.from < account.miscounted_to && account.miscounted_to <= begin.to) return "it has a step with an implausible token count";
  const std::uint64_t tokens = increase(account.tokens, begin.to) / unreported_steps;
  return doubt(account.learner, tokens, sizes_.doubt(tokens, settings(), account.invited)).why;
}

bool Budget::is_alone(const std::string& learner) const {
  return options().timeline.empty() &&
         std::ranges::all_of(ledger_.accounts(), [&](const auto& entry) { return entry.second.learner == learner; });
}

// A large count spoils the learner's own schedule. It survives one such slip, unless that makes it take the budget for spent.
Budget::Doubt Budget::doubt(const std::string& learner, std::uint64_t tokens, const std::string& why, bool is_slip) const {
  constexpr std::uint64_t kHarmlessPart = 100, kSafeToSum = std::uint64_t{1} << 48;
  if (why.empty()) return {};
  const std::uint64_t budget = settings().max_tokens, harmless = budget / kHarmlessPart;
  const std::uint64_t bearable = std::max(harmless, is_slip ? increase(context().counted().tokens, budget - harmless) : 0);
  return {fmt::format("learner '{}' has counted {} tokens for one step; {}. Count only the tokens of the step itself, or "
                      "set the syncer's max_tokens_per_step to the largest real step",
                      learner, tokens, why),
          tokens > kSafeToSum || (budget > 0 && tokens > bearable)};
}

}  // namespace diloco::syncer_core
