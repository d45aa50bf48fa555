// The life of a round: due, open, quorum and grace, close, merge, persist, publish. It owns the MergingNotes and the statistics of rounds,
// and calls the Collector, the Publisher, the Guard, Overshoot, Verdicts, the Pacer, the SyncRate and PayloadMemory. The Fitter chooses
// each outer step.
#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>

#include "diloco/core/syncer/collector.h"
#include "diloco/core/syncer/fitter.h"
#include "diloco/core/syncer/guard.h"
#include "diloco/core/syncer/overshoot.h"
#include "diloco/core/syncer/publisher.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

// Sums over the merged rounds. A round expects the learners that it has pulled or merged, and all that are training.
struct Completeness {
  std::uint64_t complete_rounds = 0, expected = 0, contributions = 0;
};

class Merging : Component {
 public:
  Merging(const Component& base, Collector& collector, Publisher& publisher, Guard& guard, Overshoot& overshoot, Verdicts& verdicts,
          Pacer& pacer, Fitter& fitter, SyncRate& rate, PayloadMemory& memory)
      : Component(base),
        collector_(collector),
        publisher_(publisher),
        guard_(guard),
        overshoot_(overshoot),
        verdicts_(verdicts),
        pacer_(pacer),
        fitter_(fitter),
        rate_(rate),
        memory_(memory) {}

  void open_rounds(std::optional<Clock> clock, Seconds step);
  void open_on_arrival();
  void check_rounds(Seconds step);
  void on_merge_done(const MergeDone& done);
  void on_persisted(FragmentId p);
  std::uint64_t merged() const { return rounds_merged_; }
  const Completeness& completeness() const { return completeness_; }
  Seconds quorum_s() const { return xi_quorum_.value_or(0.0); }
  Seconds round_s() const { return round_s_.value_or(0.0); }

 private:
  void close_round(Round& round, const std::string& reason);
  void count_missed(const Round& round);
  void count_members(const Round& round);
  void warn_of_dropped_steps(const std::string& learner, std::uint64_t steps);
  void say_same_data(const Round& round);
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
  std::uint64_t rounds_merged_ = 0;
  Completeness completeness_;
  Ema xi_quorum_{0.3}, round_s_{0.3};  // from the opening of a round to its quorum, and to its version
  bool same_data_warned_ = false;
  std::set<std::string> dropped_work_warned_;  // learner ids
};

}  // namespace diloco::syncer_core
