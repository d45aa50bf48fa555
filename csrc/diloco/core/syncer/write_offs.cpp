#include "diloco/core/syncer/write_offs.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <utility>
#include <vector>

namespace diloco::syncer_core {

namespace {

constexpr std::size_t kMostDroppedRuns = 4096, kMostRetiredIds = 4096;

std::uint64_t steps_in(std::uint64_t tokens, double steps_per_token) {
  return static_cast<std::uint64_t>(std::clamp(std::round(static_cast<double>(tokens) * steps_per_token), 0.0, 1e18));
}

}  // namespace

// Returns how far all fragments have come. Overwriting and blending drop some of every fragment's steps by design, so there one is enough.
// Fragments that were added later do not count, since not every learner has them.
template <class F>
std::uint64_t WriteOffs::reach(const Row& row, const F& end_in_fragment) const {
  std::uint64_t least = row.elsewhere_to, most = 0;
  for (FragmentId p = 0; p < fragments_.plan().cycle(); ++p) {
    if (!fragments_.owns(p)) continue;
    const std::uint64_t end = end_in_fragment(p);
    least = std::min(least, end);
    most = std::max(most, end);
  }
  return settings().adopt == Adopt::kRebase ? least : most;
}

bool WriteOffs::has_weights() const {
  for (FragmentId p = 0; p < fragments_.plan().cycle(); ++p) {
    if (fragments_.owns(p) && !fragments_[p].state) return false;
  }
  return true;
}

// Returns the steps that so many tokens of this learner stand for, if a learner drops unmerged work of that length, and otherwise 0.
std::uint64_t WriteOffs::steps_beyond_carry(const Account& account, std::uint64_t tokens) const {
  const std::uint64_t steps = steps_in(tokens, steps_per_token(account.incarnation, {}));
  return steps > settings().carry_limit_steps() ? steps : 0;
}

double WriteOffs::steps_per_token(Incarnation incarnation, const Row& row) const {
  const LedgerEntry* entry = ledger_.entry_of(incarnation);
  return entry && entry->tokens > 0 ? static_cast<double>(entry->steps) / static_cast<double>(entry->tokens) : row.steps_per_token;
}

// Work that its learner is about to drop must not spend the budget even for a moment, because the others would leave their loops.
void WriteOffs::on_joined(const Account& account) {
  Row& row = rows_[account.incarnation];
  row.learner = account.learner;
  row.missed.clear();
  const std::uint64_t merged = std::min(account.tokens, reach(row, [&](FragmentId p) { return account.merged_to[p]; }));
  bool is_behind = false;
  for (FragmentId p = 0; p < account.adopted.size(); ++p) is_behind = is_behind || fragments_[p].version().n > account.adopted[p].n;
  if (is_behind && has_weights() && steps_beyond_carry(account, account.tokens - merged) > 0) {
    row.overdue_from = account.tokens;
    for (FragmentId p = 0; p < fragments_.size(); ++p) row.missed.push_back(fragments_[p].version());
  }
  open_.insert(account.incarnation);
  review();
}

void WriteOffs::on_left(const Account& account) {
  earlier_unit_ = unit();
  Row& row = rows_[account.incarnation];
  if (!row.overdue_from) row.elsewhere_to = row.reported_elsewhere_to;
  open_.insert(account.incarnation);
}

void WriteOffs::on_other_shards(const Account& account, std::uint64_t lacking) {
  if (options().shards == 1) return;
  Row& row = rows_[account.incarnation];
  row.reported_elsewhere_to = lacking == 0 ? TokenFates::kAll : account.tokens - std::min(account.tokens, lacking);
  if (lacking > 0 || !account.finished) return;
  row.elsewhere_to = TokenFates::kAll;  // No further merge may come.
  open_.insert(account.incarnation);
}

std::uint64_t WriteOffs::on_merged(const Account& account, const Begin& begin) {
  Row& row = rows_[account.incarnation];
  row.learner = account.learner;
  if (row.overdue_from && begin.to >= *row.overdue_from) row.overdue_from.reset();
  open_.insert(account.incarnation);
  const std::uint64_t before = account.merged_to[begin.fragment];
  const bool has_gap = begin.from > before && !fragments_.added(begin.fragment);
  const std::uint64_t expired_steps = has_gap ? steps_beyond_carry(account, begin.from - before) : 0;
  if (expired_steps > 0 || (has_gap && settings().adopt == Adopt::kRebase)) drop(account, before, begin.from);
  row.elsewhere_to = row.reported_elsewhere_to;
  return expired_steps;
}

void WriteOffs::on_refused(const Account& account, std::uint64_t from, std::uint64_t to) {
  drop(account, from, to);
  SampleSpans& refused = rows_[account.incarnation].fates.refused;
  refused.add(from + 1, to + 1);
  refused.keep_lowest(kMostDroppedRuns);
}

void WriteOffs::on_settled(const Account& account) {
  Row& row = rows_[account.incarnation];
  for (FragmentId p = 0; p < account.merged_to.size(); ++p) {
    if (!fragments_.owns(p) || fragments_.added(p) || account.merged_to[p] >= account.tokens || row.settled_to == account.tokens) continue;
    drop(account, account.merged_to[p], account.tokens);
    row.settled_to = account.tokens;
  }
}

// A learner drops the unmerged work of all fragments, although the others show that only at their next merge.
void WriteOffs::drop(const Account& account, std::uint64_t from, std::uint64_t to) {
  Row& row = rows_[account.incarnation];
  if (has_weights()) from = std::min(from, reach(row, [&](FragmentId p) { return account.merged_to[p]; }));
  SampleSpans& dropped = row.fates.dropped;
  dropped.add(from + 1, to + 1);
  dropped.keep_lowest(kMostDroppedRuns);
  open_.insert(account.incarnation);
}

bool WriteOffs::review() {
  const std::uint64_t present = has_weights() ? epoch() : 0;
  if (std::exchange(reviewed_epoch_, present) != present) {
    for (const auto& [incarnation, row] : rows_) open_.insert(incarnation);
  }
  const bool has_news = !open_.empty();
  std::erase_if(open_, [this](Incarnation one) {
    if (!review(one, rows_[one])) return false;
    // A script that keeps failing before its first step leaves many incarnations, and none has anything to write off.
    const LedgerEntry* entry = ledger_.entry_of(one);
    if (entry && entry->tokens == 0 && !sessions_.of_incarnation(one)) rows_.erase(one);
    return true;
  });
  publish();
  return has_news;
}

// Returns whether the row holds until the next event of that incarnation.
bool WriteOffs::review(Incarnation incarnation, Row& row) {
  TokenFates& fates = row.fates;
  const bool is_connected = sessions_.of_incarnation(incarnation) != nullptr, is_expected = is_connected && !row.overdue_from;
  std::map<FragmentId, std::uint64_t> held_to;
  if (!is_expected && ledger_.entry_of(incarnation)) {
    rounds_.for_each_held([&](const Contribution& one) {
      if (one.incarnation == incarnation) held_to[one.begin.fragment] = std::max(held_to[one.begin.fragment], one.begin.to);
    });
  }
  const bool is_held = !held_to.empty();
  if (has_weights()) fates.merged_to = reach(row, [&](FragmentId p) { return ledger_.merged_to(incarnation, p); });
  fates.merged_to = std::max(fates.merged_to, row.settled_to);
  fates.expected_to = is_expected ? TokenFates::kAll : fates.merged_to;
  if (is_held && !row.overdue_from) {
    fates.expected_to = reach(row, [&](FragmentId p) { return std::max(ledger_.merged_to(incarnation, p), held_to[p]); });
  }
  row.steps_per_token = steps_per_token(incarnation, row);
  row.tokens = ledger_.counted_tokens(incarnation);
  lost_ -= std::exchange(row.lost, fates.lost_of(row.tokens));
  lost_ += row.lost;
  return is_connected ? is_expected : !is_held;
}

// A spent budget stays spent, since the learners are leaving their loops. A run gets at most one budget back, so that it ends.
void WriteOffs::publish() {
  const std::uint64_t budget = settings().max_tokens;
  const std::uint64_t written_off = budget == 0 ? lost_ : std::min(lost_, final_.value_or(budget));
  context().write_off(written_off);
  if (!context().counted().reached(budget)) return;
  final_ = written_off;
  if (written_off < budget || options().shard != 0 || std::exchange(said_limit_, true)) return;
  const auto worst = std::ranges::max_element(rows_, {}, [](const auto& one) { return one.second.lost; });
  log(LogLevel::kWarning, "work-keeps-dropping",
      fmt::format("the run ends with only {} of max_tokens = {} in its weights, because the updates of {} tokens were dropped, refused or "
                  "lost, most of all those of learner '{}'",
                  context().progress().tokens - std::min(lost_, context().progress().tokens), budget, lost_,
                  worst == rows_.end() ? "" : worst->second.learner));
}

void WriteOffs::retire() {
  std::erase_if(rows_, [this](const auto& one) {
    const auto& [incarnation, row] = one;
    if (ledger_.entry_of(incarnation) || ledger_.counted_tokens(incarnation) > 0) return false;
    Sums& sums = retired_[retired_.size() < kMostRetiredIds || retired_.contains(row.learner) ? row.learner : ""];
    sums.lost += row.lost;
    sums.counted_steps += steps_in(row.tokens - row.lost, row.steps_per_token);
    open_.erase(incarnation);
    return true;
  });
}

void WriteOffs::clear() {
  rows_.clear();
  open_.clear();
  retired_.clear();
  earlier_unit_.clear();
  lost_ = 0;
  final_.reset();
  context().write_off(0);
}

const TokenFates& WriteOffs::fates_of(Incarnation incarnation) const {
  static const TokenFates nothing_merged;
  const auto row = rows_.find(incarnation);
  return row == rows_.end() ? nothing_merged : row->second.fates;
}

bool WriteOffs::is_over(Incarnation incarnation) const {
  return fates_of(incarnation).expected_to != TokenFates::kAll && !open_.contains(incarnation) && reviewed_epoch_ != 0;
}

std::uint64_t WriteOffs::overdue_tokens(const Account& account) const {
  return account.tokens - std::min(account.tokens, fates_of(account.incarnation).expected_to);
}

bool WriteOffs::must_adopt_first(const Session& session, FragmentId p) const {
  if (settings().mode == Mode::kLockstep || settings().trigger == Trigger::kArrival || session.finish.announced()) return false;
  const auto row = rows_.find(session.account->incarnation);
  return row != rows_.end() && p < row->second.missed.size() && session.adopted[p] < row->second.missed[p];
}

std::map<std::string, WriteOffs::Totals> WriteOffs::totals() const {
  std::map<std::string, Sums> sums = retired_;
  std::map<std::string, std::uint64_t> under_way;
  for (const auto& [incarnation, row] : rows_) {
    const std::uint64_t tokens = ledger_.counted_tokens(incarnation);
    sums[row.learner].lost += row.lost;
    under_way[row.learner] += row.fates.under_way_of(tokens);
    sums[row.learner].counted_steps += steps_in(tokens - std::min(tokens, row.lost), steps_per_token(incarnation, row));
  }
  std::map<std::string, Totals> totals;
  for (const auto& [incarnation, row] : ledger_.trained()) totals[row.learner].trained += row.tokens;
  totals.erase("");
  for (auto& [learner, total] : totals) {
    total.counted = total.trained - std::min(total.trained, sums[learner].lost);
    total.merged = total.counted - std::min(total.counted, under_way[learner]);
    total.counted_steps = sums[learner].counted_steps;
  }
  return totals;
}

std::string WriteOffs::unit() const {
  bool may_be_steps = true;  // A learner may have left before it could describe its script.
  std::set<std::string> told;
  for (const auto& [incarnation, account] : ledger_.accounts()) {
    if (ledger_.is_superseded(incarnation)) continue;
    if (account.script.empty()) {
      may_be_steps = may_be_steps && account.tokens <= account.steps;
      continue;
    }
    const auto own = account.script.find("the unit of their counts");
    told.insert(own != account.script.end() && (own->second == "samples" || own->second == "steps") ? own->second : "tokens");
  }
  const std::string& found = told.empty() ? earlier_unit_ : *told.begin();
  return told.size() > 1 || (found == "steps" && !may_be_steps) ? "tokens" : found;
}

// What an incarnation has lost at its end is not stored. It follows from whichever weights the run continues with.
void WriteOffs::store_in(nlohmann::json& record, bool is_last) const {
  for (const auto& [incarnation, row] : rows_) {
    if (ledger_.counted_tokens(incarnation) == 0) continue;
    record["incarnations"].push_back(
        {incarnation, row.learner, steps_per_token(incarnation, row), row.fates.dropped.edges(), row.elsewhere_to});
  }
  for (const auto& [learner, sums] : retired_) record["retired"].push_back({learner, sums.lost, sums.counted_steps});
  if (const std::string known = unit(); !known.empty()) record["unit"] = known;
  if (is_last && final_) record["spent"] = {settings().max_tokens, *final_};
}

void WriteOffs::take_up(const nlohmann::json& record) {
  std::vector<std::map<Incarnation, std::uint64_t>> stored(fragments_.size());
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    if (const auto& saved = fragments_[p].saved) stored[p].insert(saved->merged.begin(), saved->merged.end());
  }
  for (const auto& one : record.value("incarnations", nlohmann::json::array())) {
    const Incarnation incarnation = one.at(0);
    Row& row = rows_[incarnation];
    row.learner = one.at(1);
    row.steps_per_token = one.at(2);
    row.elsewhere_to = row.reported_elsewhere_to = one.size() > 4 ? one.at(4).get<std::uint64_t>() : TokenFates::kAll;
    row.fates.dropped.add(SampleSpans(one.at(3).get<std::vector<std::uint64_t>>()));
    row.fates.merged_to = reach(row, [&](FragmentId p) { return stored[p][incarnation]; });
    open_.insert(incarnation);
  }
  for (const auto& one : record.value("retired", nlohmann::json::array())) {
    lost_ += (retired_[one.at(0)] = {one.at(1), one.at(2)}).lost;
  }
  earlier_unit_ = record.value("unit", earlier_unit_);
  if (record.contains("spent") && record.at("spent").at(0) == settings().max_tokens) final_ = record.at("spent").at(1).get<std::uint64_t>();
  review();
}

}  // namespace diloco::syncer_core
