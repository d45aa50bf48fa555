#include "diloco/core/syncer/ledger.h"

#include <algorithm>
#include <utility>

namespace diloco::syncer_core {

namespace {

std::uint64_t furthest(const std::vector<std::uint64_t>& merged_to) { return merged_to.empty() ? 0 : std::ranges::max(merged_to); }

}  // namespace

const LedgerEntry* Ledger::entry_of(Incarnation incarnation) const {
  if (const auto it = accounts_.find(incarnation); it != accounts_.end()) return &it->second;
  const auto it = past_.find(incarnation);
  return it == past_.end() ? nullptr : &it->second;
}

bool Ledger::knows_other_than(const std::string& learner) const {
  return std::ranges::any_of(remembered(), [&](Incarnation one) { return learner_of(one) != learner; });
}

// The account of an incarnation that is being admitted: new, or as it was left. Those of the learner's other incarnations are
// superseded.
Account& Ledger::account_for(Incarnation incarnation, const Hello& hello) {
  for (const auto& [other, account] : accounts_) {
    if (account.learner == hello.learner_id) superseded_.insert(other);
  }
  superseded_.erase(incarnation);
  const bool known = entry_of(incarnation) != nullptr;
  Account& account = accounts_[incarnation];
  account.survivor |= !known && !std::ranges::all_of(hello.adopted, &Version::none);
  if (const auto row = settled_.find(incarnation); row != settled_.end()) {
    account.merged_to = std::move(row->second);
    settled_.erase(row);
    if (auto entry = past_.extract(incarnation))
      static_cast<LedgerEntry&>(account) = std::move(entry.mapped());
    else
      account.in_table = true;
    account.tokens = std::max(account.tokens, furthest(account.merged_to));  // the run has counted those
  }
  account.tokens = std::max(account.tokens, stored_tokens(incarnation));
  account.learner = hello.learner_id;
  account.incarnation = incarnation;
  account.host = hello.host;
  account.pid = hello.pid;
  account.last_contact = now();
  count_tokens(account, hello.tokens);
  account.steps = std::max(account.steps, hello.steps);
  fit(account, hello.clock);
  return account;
}

// The incarnation has trained on at least so many tokens.
void Ledger::count_tokens(LedgerEntry& entry, std::uint64_t tokens) {
  if (tokens <= entry.tokens) return;
  context().progress().add(tokens - entry.tokens);
  entry.tokens = tokens;
}

// Weights taken over contain this incarnation's work up to `to`. So the run's count of tokens outlives the syncer.
void Ledger::settle(Incarnation incarnation, FragmentId p, std::uint64_t to, bool may_be_retired) {
  if (const auto it = accounts_.find(incarnation); it != accounts_.end()) {
    it->second.in_table = true;
    it->second.merged_to[p] = to;
    count_tokens(it->second, to);
    return;
  }
  auto& merged_to = settled_[incarnation];
  if (const auto it = past_.find(incarnation); it != past_.end()) {
    it->second.in_table = true;
    count_tokens(it->second, to);
  } else {
    const std::uint64_t more = to - std::min(to, counted_tokens(incarnation));
    context().progress().add(more - (may_be_retired ? retired_.take_back(more) : 0));
  }
  merged_to.resize(fragments_.plan().size(), 0);
  merged_to[p] = to;
}

// The fragments' tables are of different ages, so one may name incarnations that another has in its kRetiredRow. Nothing tells which
// those are, and in doubt tokens are left out rather than counted twice.
void Ledger::settle(FragmentId p, const MergedTable& table) {
  const auto row = std::ranges::find(table, kRetiredRow, &MergedTable::value_type::first);
  const std::uint64_t retired = row == table.end() ? 0 : row->second;
  for (const auto& [incarnation, to] : table) {
    if (!is_retired_row(incarnation)) settle(incarnation, p, to, retired < retired_in_weights_);
  }
  if (retired <= retired_in_weights_) return;
  retired_in_weights_ = retired;
  std::set<Incarnation> others = remembered();
  for (const auto& [incarnation, to] : table) others.erase(incarnation);
  RunProgress counted{retired_.tokens()};
  for (const Incarnation other : others) counted.add(entry_of(other) ? 0 : counted_tokens(other));
  if (retired <= counted.tokens) return;
  retired_.add("", retired - counted.tokens);
  context().progress().add(retired - counted.tokens);
}

// At the start, before anything else is counted.
void Ledger::take_up(const std::vector<const TrainedTable*>& stored) {
  JoinedTrained joined = join_trained(stored);
  stored_ = std::move(joined.named);
  for (const auto& [learner, tokens] : joined.retired) retired_.add(learner, tokens);
  context().progress().add(joined.tokens);
}

TrainedTable Ledger::trained() const {
  TrainedTable table = stored_;
  for (const auto& [incarnation, entry] : past_) table[incarnation] = {entry.learner, entry.tokens};
  for (const auto& [incarnation, account] : accounts_) table[incarnation] = {account.learner, account.tokens};
  if (retired_.tokens() > 0) {  // Such a table is complete, so that any incarnation which it lacks is known to be retired.
    for (const auto& [incarnation, merged_to] : settled_) table[incarnation].tokens = counted_tokens(incarnation);
    Incarnation row = kRetiredRow;
    for (const auto& [learner, total] : retired_.by_learner()) table[++row] = {learner, total.trained.tokens};
  }
  std::erase_if(table, [](const auto& row) { return row.second.tokens == 0; });
  return table;
}

// First weights that are still to come would bring the retired incarnations back.
bool Ledger::retiring_is_due() const { return now() >= retire_at_ && fragments_.layout() && fragments_.without_weights() == 0; }

// An incarnation with a successor is almost surely dead. Any other may only be cut off, or not have found this syncer yet.
void Ledger::retire_oldest(const std::set<Incarnation>& used) {
  constexpr std::size_t kSucceededKept = 1024, kOthersKept = 4096;
  constexpr Seconds kEveryS = 60.0, kComesBackS = 600.0;
  retire_at_ = now() + kEveryS;
  std::set<std::string> learners;
  for (const auto& [incarnation, account] : accounts_) learners.insert(account.learner);
  std::vector<std::pair<Seconds, Incarnation>> succeeded, others;
  for (const Incarnation one : remembered()) {
    if (used.contains(one)) continue;
    const LedgerEntry* entry = entry_of(one);
    const Seconds away_s = entry ? now() - entry->last_contact : context().uptime();
    if (!accounts_.contains(one) && learners.contains(learner_of(one))) {
      succeeded.emplace_back(away_s, one);
    } else if (away_s > kComesBackS) {
      others.emplace_back(away_s, one);
    }
  }
  for (const auto& [group, kept] : {std::pair(&succeeded, kSucceededKept), std::pair(&others, kOthersKept)}) {
    std::ranges::sort(*group);
    for (std::size_t i = kept; i < group->size(); ++i) retire((*group)[i].second);
  }
}

void Ledger::retire(Incarnation incarnation) {
  EntrySums sums;
  if (const LedgerEntry* entry = entry_of(incarnation)) sums.add(*entry, fragments_.owned(entry->fragments));
  retired_.add(learner_of(incarnation), counted_tokens(incarnation), sums);
  retired_.bar(incarnation);
  accounts_.erase(incarnation);
  settled_.erase(incarnation);
  past_.erase(incarnation);
  stored_.erase(incarnation);
}

std::set<Incarnation> Ledger::remembered() const {
  std::set<Incarnation> all;
  for (const auto& [incarnation, account] : accounts_) all.insert(incarnation);
  for (const auto& [incarnation, merged_to] : settled_) all.insert(incarnation);
  for (const auto& [incarnation, row] : stored_) all.insert(incarnation);
  return all;
}

// It is "" if only a merged table has named the incarnation.
std::string Ledger::learner_of(Incarnation incarnation) const {
  if (const LedgerEntry* entry = entry_of(incarnation)) return entry->learner;
  const auto row = stored_.find(incarnation);
  return row == stored_.end() ? "" : row->second.learner;
}

// Its part of the run's count.
std::uint64_t Ledger::counted_tokens(Incarnation incarnation) const {
  if (const LedgerEntry* entry = entry_of(incarnation)) return entry->tokens;
  const auto row = settled_.find(incarnation);
  return std::max(stored_tokens(incarnation), row == settled_.end() ? 0 : furthest(row->second));
}

std::uint64_t Ledger::stored_tokens(Incarnation incarnation) const {
  const auto row = stored_.find(incarnation);
  return row == stored_.end() ? 0 : row->second.tokens;
}

// Incarnations with a successor shrink to what must be remembered, once nothing of theirs is held.
void Ledger::settle_superseded(const std::set<Incarnation>& used) {
  std::erase_if(superseded_, [&](Incarnation incarnation) {
    const auto it = accounts_.find(incarnation);
    if (it == accounts_.end()) return true;
    if (used.contains(incarnation)) return false;
    settled_[incarnation] = std::move(it->second.merged_to);
    past_[incarnation] = std::move(static_cast<LedgerEntry&>(it->second));
    accounts_.erase(it);
    return true;
  });
}

std::uint64_t Ledger::merged_to(Incarnation incarnation, FragmentId p) const {
  if (const auto it = accounts_.find(incarnation); it != accounts_.end()) return it->second.merged_to[p];
  const auto row = settled_.find(incarnation);
  return row == settled_.end() ? 0 : row->second[p];
}

MergedTable Ledger::merged_table(FragmentId p) const {
  MergedTable table;
  for (const auto& [incarnation, account] : accounts_) {
    if (account.merged_to[p] > 0) table.emplace_back(incarnation, account.merged_to[p]);
  }
  for (const auto& [incarnation, merged_to] : settled_) {
    if (merged_to[p] > 0) table.emplace_back(incarnation, merged_to[p]);
  }
  if (retired_.tokens() > 0) table.emplace_back(kRetiredRow, retired_.tokens());
  return table;
}

std::size_t Ledger::incarnations() const { return accounts_.size() + settled_.size() + (retired_.tokens() > 0 ? 1 : 0); }

// Incarnations to remember once this table, and those of the anchors being decoded, are taken over.
std::size_t Ledger::incarnations_with(const MergedTable& table) const {
  std::vector<Incarnation> fresh;
  const auto add = [&](const MergedTable& rows) {
    for (const auto& [incarnation, to] : rows) {
      if (!accounts_.contains(incarnation) && !settled_.contains(incarnation)) fresh.push_back(incarnation);
    }
  };
  add(table);
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (const MergedTable* rows = fragments_[p].init.merged()) add(*rows);
  }
  std::sort(fresh.begin(), fresh.end());
  const auto end = std::unique(fresh.begin(), fresh.end());
  return incarnations() + static_cast<std::size_t>(end - fresh.begin());
}

// Forgets incarnations that are gone without a trace in the weights, once there are too many. What they processed
// leaves the ledger with them.
bool Ledger::make_room(const std::set<Incarnation>& used) {
  std::erase_if(past_, [&](const auto& entry) {
    if (entry.second.left_a_trace()) return false;
    settled_.erase(entry.first);
    return true;
  });
  std::erase_if(accounts_, [&](const auto& entry) { return !entry.second.left_a_trace() && !used.contains(entry.first); });
  return incarnations() < kMaxIncarnations;
}

void Ledger::fit_to_plan() {
  for (auto& [incarnation, account] : accounts_) fit(account, account.clock);
  for (auto& [incarnation, merged_to] : settled_) merged_to.resize(fragments_.plan().size(), 0);
  for (auto& [incarnation, entry] : past_) entry.merged_in.resize(fragments_.plan().size());
}

void Ledger::clear() {
  accounts_.clear();
  superseded_.clear();
  settled_.clear();
  past_.clear();
  stored_.clear();
  retired_ = {};
  retired_in_weights_ = 0;
  context().progress() = {};
}

// What is kept by fragment becomes as long as the plan; `clock`: the learner's.
void Ledger::fit(Account& account, Clock clock) const {
  account.merged_to.resize(fragments_.plan().size(), 0);
  account.merged_in.resize(fragments_.plan().size());
  account.mailbox.resize(fragments_.plan().size());
  account.adopted.resize(fragments_.plan().size());
  for (FragmentId p = static_cast<FragmentId>(account.due.size()); p < fragments_.plan().size(); ++p) {
    account.due.push_back(clock == 0 ? fragments_.first_due_clock(p) : fragments_.next_due_clock(p, clock));
  }
}

}  // namespace diloco::syncer_core
