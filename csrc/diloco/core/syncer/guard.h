// Keeps outliers out of a round that is about to close, and names their learners. It owns the norms of recent contributions, the
// recent losses and the counts of outliers, and calls Verdicts and Leases.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "diloco/core/norm_history.h"
#include "diloco/core/syncer/distant_losses.h"
#include "diloco/core/syncer/leases.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Guard : Component {
 public:
  Guard(const Component& base, Verdicts& verdicts, const Leases& leases) : Component(base), verdicts_(verdicts), leases_(leases) {}

  // Judges what the mailboxes hold for the round, and fills its `left_out`. Returns how many contributions may be merged; the caller
  // must close the round if there are any. No session ends here.
  std::size_t review(Round& round, bool memory_is_scarce);
  // Names the learner if the losses that it reports are far from the others'. If they stay several times as high, and its data are not
  // known to differ, its session ends here.
  void review_loss(const Session& session);
  std::uint64_t outliers_of(const std::string& learner) const;
  bool suspects(const std::string& learner) const;  // it was named within the last few syncs

 private:
  struct Named {
    std::uint64_t outliers = 0, logged = 0;  // now, and at the last line in the log
    std::uint64_t until_round = 0;           // it is suspected until `closed_` gets here
    TimePoint until = 0.0;                   // and at least until then, for those who sample the status
  };

  std::vector<Contribution*> note_candidates(const Round& round);
  bool is_burst(const Contribution& contribution) const;
  void refuse(const Contribution& contribution);
  void accept(const Contribution& contribution);
  void record_outlier(const Contribution& contribution, const char* fate);
  void name(const std::string& learner, const std::string& finding);
  std::string finding_of(const Contribution& contribution) const;

  Verdicts& verdicts_;
  const Leases& leases_;
  std::map<Incarnation, double> rates_;  // the learning rates of those that were connected at the last review
  NormHistory norms_{[this](Incarnation learner) { return rates_.contains(learner); }};
  DistantLosses losses_;
  std::map<std::string, Named> named_;
  std::uint64_t closed_ = 0;  // rounds
};

}  // namespace diloco::syncer_core
