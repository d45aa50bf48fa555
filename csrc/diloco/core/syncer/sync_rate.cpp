#include "diloco/core/syncer/sync_rate.h"

#include <fmt/format.h>

#include <cmath>

#include "diloco/base/merge_rules.h"

namespace diloco::syncer_core {

Seconds SyncRate::merge_s_per_sync() const {
  Seconds total = 0.0;
  for (const FragmentSlot& slot : fragments_) total += slot.merge_s;
  return total;
}

// The first merges touch fresh memory and run beside the storing of the first weights. So until every fragment has been timed, the
// quickest one stands for all.
Seconds SyncRate::expected_merge_s_per_sync() const {
  double all = 0.0, timed = 0.0, quickest = kNever;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const double work = fragments_.owns(p) ? merge_work(fragments_[p]) : 0.0;
    all += work;
    if (work == 0.0 || fragments_[p].merge_s <= 0.0) continue;
    timed += work;
    quickest = std::min(quickest, fragments_[p].merge_s / work);
  }
  if (timed == all) return merge_s_per_sync();
  return timed > all * 2.0 / 3.0 ? quickest * all : 0.0;
}

// It warns after a whole sync of the model has been too slow, so one interrupted merge is not enough.
void SyncRate::time_merge(const Round& round) {
  constexpr double kHeadroom = 1.5;  // of the advice, because the times of merges and steps vary
  fragments_[round.fragment].merge_s = now() - std::max(round.closed_at, std::exchange(merged_at_, now()));
  const Seconds period = settings().sync_every * sessions_.xi_step(), needed = merge_s_per_sync();
  slow_merges_ = period > 0.0 && needed > period ? slow_merges_ + 1 : 0;
  if (slow_merges_ != fragments_.owned() + 1) return;
  log(pace_level(), "slow-merge",
      fmt::format("the merge cannot keep up: one sync of the model takes {:.3g} s of merging, and sync_every = {} steps take {:.3g} s, "
                  "so syncs are delayed. Raise sync_every to {:.0f} or more, or give the syncer more cores (see --merge-threads) or a "
                  "GPU (--merge-device cuda)",
                  needed, settings().sync_every, period, std::ceil(kHeadroom * needed / period * settings().sync_every)));
}

// With steps as short as this no link keeps up with a round every few of them; nobody needs to be warned of toys.
LogLevel SyncRate::pace_level() const {
  constexpr Seconds kToyStep = 0.02;
  return sessions_.xi_step() < kToyStep ? LogLevel::kInfo : LogLevel::kWarning;
}

// Once when the network cannot keep up, and again if it recovers and then cannot. `gap`: clocks between two rounds of a
// fragment. One long gap of each is a pause or an outage, and no fault of the link.
void SyncRate::say_pace(double gap, Seconds round_s) {
  due_gap_.add(gap);
  long_gaps_ = gap > settings().sync_every ? long_gaps_ + 1 : 0;
  const double effective = due_gap_.value_or(settings().sync_every);
  if (effective < 1.25 * settings().sync_every) slow_warned_ = false;
  if (std::min(effective, gap) <= 1.5 * settings().sync_every || long_gaps_ <= fragments_.owned() || slow_warned_) return;
  slow_warned_ = true;
  if (slow_merges_ > 0) return;  // the link is not the cause, and time_merge() says what is
  log(pace_level(), "slow-sync",
      fmt::format("each fragment is synced every {:.0f} steps instead of sync_every = {}: a round takes {:.2g} s, a step "
                  "{:.2g} s; a faster link would help",
                  effective, settings().sync_every, round_s, sessions_.xi_step()));
}

}  // namespace diloco::syncer_core
