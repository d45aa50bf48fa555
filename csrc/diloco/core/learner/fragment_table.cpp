#include "diloco/core/learner/fragment_table.h"

#include <fmt/format.h>

#include <algorithm>

namespace diloco::learner_core {

std::uint64_t LearnerFragmentTable::merged_to(const ShardLink& link) const {
  std::uint64_t least = tokens();
  for (FragmentId p = 0; p < model_.plan()->cycle(); ++p) {
    const TokenLedger& ledger = fragments_[p].ledger;
    const bool is_delivered = link.let_go && ledger.from() == ledger.merged_to() && ledger.copy_until(tokens());
    if (links_.owns(link, p) && !is_delivered) least = std::min(least, ledger.merged_to());
  }
  return least;
}

void LearnerFragmentTable::take_plan(const Welcome& welcome) {
  model_.say_alone(welcome);
  const auto known = static_cast<FragmentId>(fragments_.size());
  if (model_.plan() && welcome.plan.size() <= known) return;
  model_.extend(welcome);
  for (FragmentId p = known; p < model_.plan()->size(); ++p) {
    const auto added = model_.added_at(p);
    discard(fragments_.emplace_back(p).ledger.begin_at(added.tokens, added.steps));
  }
  if (known > 0) log(LogLevel::kInfo, fmt::format("the run has what was added to the model: {} fragments now", model_.plan()->size()));
}

void LearnerFragmentTable::discard(const TokenLedger::Discards& discards) {
  for (const Discard& one : discards) {
    if (one.reason != DiscardReason::kInFlight) links_.of(one.fragment).discarded[reason_name(one.reason)] += one.to - one.from;
    emit(one);
  }
}

void LearnerFragmentTable::drop_local_work(FragmentId p, DiscardReason reason) {
  discard(fragments_[p].ledger.drop_local_work(tokens(), steps(), reason));
  fragments_[p].staged.reset();
  miss_if_in_limbo(p);
}

void LearnerFragmentTable::miss(FragmentId p, std::uint8_t flags) {
  fragments_[p].pull.reset();
  links_.send(links_.of(p), Channel::kControl, {.type = MessageType::kMiss, .flags = flags, .fragment = p});
}

// The syncer may hold a contribution that has since been overwritten here. A newer copy would not contain that work, so none is made until
// it is merged or refused. The round must not wait for one.
void LearnerFragmentTable::miss_if_in_limbo(FragmentId p) {
  if (fragments_[p].pull && fragments_[p].ledger.in_limbo() && links_.of(p).up()) miss(p);
}

}  // namespace diloco::learner_core
