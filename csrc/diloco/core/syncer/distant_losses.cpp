#include "diloco/core/syncer/distant_losses.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <utility>
#include <vector>

namespace diloco::syncer_core {
namespace {

constexpr std::size_t kKeptReports = 16;
constexpr std::size_t kMostLearners = 1 << 12;  // Every restart can bring a new id.
constexpr std::size_t kEarlierReports = 2;      // A report is a mean since the previous one, so it is compared with some before it too.
constexpr double kLeastGap = 0.2;               // as a share of the larger loss
// The odds against chance that a finding needs. Beside steady losses, the size of the gap is evidence too.
constexpr double kOddsIfNoisy = 1e7, kOddsIfSteady = 100.0;
// A broken learner has so many times the others' loss, for so many reports and steps. Several adoptions would have ended a spike.
constexpr double kFarAbove = 3.0;
constexpr std::uint64_t kLastingReports = 8, kLastingSteps = 64;

double mean_of(const std::vector<double>& values) {
  return std::accumulate(values.begin(), values.end(), 0.0) / static_cast<double>(values.size());
}

// Returns the odds against n values of one distribution being all above m others.
double odds_against(std::size_t n, std::size_t m) {
  double odds = 1.0;
  for (std::size_t i = 1; i <= n; ++i) odds *= static_cast<double>(m + i) / static_cast<double>(i);
  return odds;
}

}  // namespace

std::optional<DistantLosses::Finding> DistantLosses::note(const std::string& learner, double loss) {
  if (reports_.size() >= kMostLearners) reports_.clear(), streaks_.clear(), found_.clear();
  std::deque<Report>& own = reports_[learner];
  if (!std::isfinite(loss) || (!own.empty() && own.back().loss == loss)) return std::nullopt;
  own.push_back({loss, ++count_});
  if (own.size() > kKeptReports) own.pop_front();
  if (own.size() < 2 || found_.contains(learner)) return std::nullopt;
  std::optional<Finding> finding = compare(learner, 1.0);
  if (!finding) finding = compare(learner, -1.0);
  if (finding) found_.insert(learner);
  return finding;
}

std::optional<DistantLosses::Finding> DistantLosses::stays_far_above(const std::string& learner, std::uint64_t steps) {
  const std::deque<Report>& own = reports_.at(learner);
  Streak& streak = streaks_[learner];
  if (own.empty() || std::exchange(streak.last_report, own.back().number) == own.back().number) return std::nullopt;
  const std::optional<double> of_others = majority_far_below(learner);
  streak.reports = of_others ? streak.reports + 1 : 0;
  if (streak.reports <= 1 || steps < streak.from_step) streak.from_step = steps;
  if (!of_others || streak.reports < kLastingReports || steps - streak.from_step < kLastingSteps) return std::nullopt;
  streak.reports = 0;
  return Finding{own.back().loss, *of_others};
}

// Returns the mean loss of the learners that are far below this one's last report, if they are more than half of all that report. A ratio
// says nothing about losses that are not positive.
std::optional<double> DistantLosses::majority_far_below(const std::string& learner) const {
  const std::deque<Report>& own = reports_.at(learner);
  const auto is_far_below = [&](const Report& report) { return report.loss > 0.0 && kFarAbove * report.loss < own.back().loss; };
  std::size_t reporting = 0;
  std::vector<double> below;
  for (const auto& [other, reports] : reports_) {
    if (reports.empty() || reports.back().number < own.front().number) continue;
    ++reporting;
    const auto last = reports.end() - std::min<std::ptrdiff_t>(kEarlierReports, std::ssize(reports));
    if (std::all_of(last, reports.end(), is_far_below)) below.push_back(reports.back().loss);
  }
  return 2 * below.size() > reporting ? std::optional(mean_of(below)) : std::nullopt;
}

// `sign` is 1 for a loss above the others', and -1 for one below. A whole site may be wrong, so it need not differ from all of them.
std::optional<DistantLosses::Finding> DistantLosses::compare(const std::string& learner, double sign) const {
  const std::deque<Report>& recent = reports_.at(learner);
  std::vector<double> own, others;
  for (const Report& report : recent) own.push_back(sign * report.loss);
  const double lowest = std::ranges::min(own);
  std::size_t reporting = 0, beyond = 0;
  for (const auto& [other, reports] : reports_) {
    const auto first = std::ranges::lower_bound(reports, recent.front().number, {}, &Report::number);
    if (first == reports.end()) continue;
    ++reporting;
    std::vector<double> theirs;
    for (auto at = first - std::min<std::ptrdiff_t>(kEarlierReports, first - reports.begin()); at != reports.end(); ++at) {
      theirs.push_back(sign * at->loss);
    }
    const double highest = std::ranges::max(theirs);
    if (lowest - highest <= kLeastGap * std::max(std::abs(lowest), std::abs(highest))) continue;
    ++beyond;
    others.insert(others.end(), theirs.begin(), theirs.end());
  }
  // Of two equal groups, the one with the higher loss is named.
  const bool is_minority = sign > 0.0 ? 2 * beyond >= reporting : 2 * beyond > reporting;
  if (!is_minority) return std::nullopt;
  const auto [least, most] = std::ranges::minmax(others);
  const bool is_steady = 2.0 * (most - least) < std::min(lowest - most, std::abs(most));
  if (odds_against(own.size(), others.size()) < (is_steady ? kOddsIfSteady : kOddsIfNoisy)) return std::nullopt;
  return Finding{sign * mean_of(own), sign * mean_of(others)};
}

}  // namespace diloco::syncer_core
