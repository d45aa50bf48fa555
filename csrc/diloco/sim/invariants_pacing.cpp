// complete_rounds, share: what grace = auto promises. Neither looks at what the core has measured.
#include <fmt/format.h>

#include <algorithm>
#include <utility>

#include "diloco/rule/scope.h"
#include "diloco/sim/invariants_impl.h"

namespace diloco::sim {
namespace {

// All learners have one steady link, however slow, and similar steps, and no bound makes the syncer leave one out.
bool rounds_can_be_complete(const ClusterOptions& options) {
  constexpr double kStepRatio = 1.5, kStepJitter = 0.1;
  constexpr std::uint64_t kPlentyOfMemory = std::uint64_t{1} << 30;
  const Settings& settings = options.settings;
  if (settings.grace != Grace::kAuto || settings.mode != Mode::kDecoupled || settings.grace_cap_s > 0.0) return false;
  if (settings.sync_every < 4 || settings.bandwidth_cap_bytes_per_s > 0 || options.payload_memory_bytes < kPlentyOfMemory) return false;
  const Link first = options.link_of(options.learners.front());
  const Seconds fastest = std::ranges::min(options.learners, {}, &LearnerSpec::step_s).step_s;
  return std::ranges::all_of(options.learners, [&](const LearnerSpec& learner) {
    const Link link = options.link_of(learner);
    return link.delay_s == first.delay_s && link.jitter_s == 0.0 && link.up_bytes_per_s == first.up_bytes_per_s &&
           link.down_bytes_per_s == first.down_bytes_per_s && learner.step_s <= kStepRatio * fastest && learner.jitter <= kStepJitter &&
           !learner.late_copies;
  });
}

// Whether every member of some weight brings so many steps that a round of these few may take a smaller outer step.
bool is_long(const std::vector<std::pair<LifeBooks*, Copy>>& members, const MergeJob& job, std::size_t learners, const Settings& settings) {
  double heaviest = 0.0, sum = 0.0, squares = 0.0;
  for (const auto& member : job.members) {
    heaviest = std::max(heaviest, member.weight);
    sum += member.weight;
    squares += member.weight * member.weight;
  }
  const double noisier = std::max(1.0, static_cast<double>(learners) * squares / (sum * sum));
  std::vector<std::uint64_t> steps;
  for (std::size_t i = 0; i < std::min(members.size(), job.members.size()); ++i) {
    if (job.members[i].weight >= 0.05 * heaviest) steps.push_back(members[i].second.steps);
  }
  return std::ranges::all_of(steps, [&](std::uint64_t own) {
    return own > 2ULL * settings.sync_every && rule::adapts(settings) && noisier * static_cast<double>(own) > 143.99;
  });
}

// Whole fragments get a third of the link's time.
Seconds time_to_catch_up(const ClusterOptions& options) {
  const double rate = options.link_of(options.learners.front()).down_bytes_per_s;
  return rate > 0.0 ? 3.0 * static_cast<double>(sizeof(float) * options.layout.numel()) / rate : 0.0;
}

}  // namespace

// A learner that was in the last two rounds of a fragment is in this one, if the run has been undisturbed since. A disturbance
// lasts until the learner has caught up on the changes that it missed, since rounds do not wait for that. It has the time of
// the download for it, and four syncs.
void ShardInvariants::Impl::check_complete(FragmentId p, const MergeJob& job) {
  FragmentBooks& books = fragments[p];
  const auto& members = books.closing->members;
  bool all_here = true;
  const TimePoint well_since = std::max({std::ranges::max(run.well_since), run.shard_well_since[shard], run.silence_ended_at});
  for (auto& [id, session] : sessions) {
    const auto missed_change = [this, &held = session.adopted](FragmentId q) { return held[q].n + 1 < fragments[q].newest.n; };
    if (session.caught_up_at < well_since && std::ranges::none_of(this->own, missed_change)) session.caught_up_at = now;
    LifeBooks& life = *session.life;
    const bool is_overdue = settings.sends_changes() && session.caught_up_at < well_since && now > well_since + time_to_catch_up(options);
    session.rounds_overdue = is_overdue ? session.rounds_overdue + 1 : 0;
    if (session.rounds_overdue > 4 * this->own.size() && rounds_can_be_complete(options)) {
      fail("complete_rounds", fmt::format("{} has not caught up {:.0f} s after the last disturbance", life.id, now - well_since));
    }
    Share& own = share(life, p);
    if (std::ranges::any_of(members, [&](const auto& member) { return member.first == &life; })) {
      own.in_rounds_since[0] = own.in_rounds_since[1];
      own.in_rounds_since[1] = now;
      continue;
    }
    all_here = false;
    const TimePoint since = std::exchange(own.in_rounds_since, {-1.0, -1.0})[0];
    const bool caught_up = !settings.sends_changes() || (well_since <= session.caught_up_at && session.caught_up_at <= since);
    const bool undisturbed = since > well_since && caught_up && !run.huge_values;
    const bool is_idle = life.steps() > 0 && life.tokens.back() == life.tokens[life.steps() - 1];
    if (!undisturbed || is_idle || life.poisoned || life.outlier || !rounds_can_be_complete(options)) continue;
    fail("complete_rounds",
         fmt::format("fragment {} is merged without {}, which trains over the same link as the {} members", p, life.id, members.size()));
  }
  const bool may_share_last_step = settings.fit && members.size() < options.learners.size() && all_members_finished(p);
  const bool whole_step = (all_here && !may_share_last_step && !is_long(members, job, options.learners.size(), settings)) ||
                          settings.grace != Grace::kAuto || settings.mode != Mode::kDecoupled;
  if (whole_step ? job.share != 1.0 : !(job.share > 0.0 && job.share <= 1.0)) {
    fail("share",
         fmt::format("fragment {} takes {} of a step with {} members of {} learners", p, job.share, members.size(), sessions.size()));
  }
}

}  // namespace diloco::sim
