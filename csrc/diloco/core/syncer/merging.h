// Runs each round. A round opens when its fragment is due, collects contributions until it has a quorum and its grace
// window ends, is merged by a worker, and is then stored and published. This class owns the MergingNotes and the statistics of rounds. It
// calls the Fitter for each outer step, and the Collector, the Publisher, the Guard, Overshoot, Verdicts, the Pacer, the SyncRate,
// PayloadMemory and Sites.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>

#include "diloco/core/syncer/collector.h"
#include "diloco/core/syncer/fitter.h"
#include "diloco/core/syncer/guard.h"
#include "diloco/core/syncer/overshoot.h"
#include "diloco/core/syncer/publisher.h"
#include "diloco/core/syncer/sites.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

// Sums over the merged rounds. A round expects the learners that it has pulled or merged, and all that are training.
struct Completeness {
  std::uint64_t complete_rounds = 0, expected = 0, contributions = 0;
};

class Merging : Component {
 public:
  Merging(const Component& base, Collector& collector, Publisher& publisher, Guard& guard, Overshoot& overshoot, Verdicts& verdicts,
          Pacer& pacer, Fitter& fitter, SyncRate& rate, PayloadMemory& memory, const Sites& sites)
      : Component(base),
        collector_(collector),
        publisher_(publisher),
        guard_(guard),
        overshoot_(overshoot),
        verdicts_(verdicts),
        pacer_(pacer),
        fitter_(fitter),
        rate_(rate),
        memory_(memory),
        sites_(sites) {}

  // Opens a round for each fragment that is due at the run's clock, as far as memory, links and max_inflight allow. `step` is the duration
  // of an inner step.
  void open_rounds(std::optional<Clock> clock, Seconds step);
  // With trigger = arrival, makes each contribution a round of its own, in the order of arrival.
  void open_on_arrival();
  // Closes the rounds that have waited long enough, and emits a RunMerge action for each.
  void check_rounds(Seconds step);
  // Records a worker's result, and has the new version stored. If the result is unusable, the round collects again.
  void on_merge_done(const MergeDone& done);
  // Makes the stored version the fragment's current one, ends its round, and publishes it.
  void on_persisted(FragmentId p);
  std::uint64_t merged() const { return rounds_merged_; }
  const Completeness& completeness() const { return completeness_; }
  Seconds quorum_s() const { return xi_quorum_.value_or(0.0); }
  Seconds round_s() const { return round_s_.value_or(0.0); }

 private:
  bool hurry_for_joiners(Clock clock);
  void close_round(Round& round, const std::string& reason);
  void count_missed(const Round& round);
  void count_members(const Round& round);
  void warn_of_dropped_steps(const std::string& learner, FragmentId p, std::uint64_t steps);
  void warn_of_same_data(const Round& round);
  void collect_again(Round& round);

  Collector& collector_;
  Publisher& publisher_;
  Guard& guard_;
  Overshoot& overshoot_;
  Verdicts& verdicts_;
  Pacer& pacer_;
  Fitter& fitter_;
  SyncRate& rate_;
  PayloadMemory& memory_;
  const Sites& sites_;
  std::uint64_t rounds_merged_ = 0;
  Completeness completeness_;
  Ema xi_quorum_{0.3}, round_s_{0.3};  // from the opening of a round to its quorum, and to its version
  bool same_data_warned_ = false;
  struct Dropped {
    std::map<FragmentId, std::uint64_t> steps;
    std::uint64_t said = 0;
  };
  std::map<std::string, Dropped> dropped_;  // by learner id
};

}  // namespace diloco::syncer_core
