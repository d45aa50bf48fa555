// The run's token budget: whether it is spent, who is still waited for, and whether the weights are final. It owns the fact that the run
// has ended and the StepSizes, and reads the Ledger and the SessionTable.
#pragma once

#include <string>
#include <vector>

#include "diloco/core/syncer/ledger.h"
#include "diloco/core/syncer/session_table.h"

namespace diloco::syncer_core {

class Budget : InContext {
 public:
  Budget(Context& context, Ledger& ledger, SessionTable& sessions) : InContext(context), ledger_(ledger), sessions_(sessions) {}

  bool ended() const { return ended_; }  // nothing is merged any more
  void end() { ended_ = true; }
  bool spent() const;
  bool spent_with(const std::vector<Contribution>& members) const;
  bool progress_is_news(const Session& session, std::uint64_t told_tokens) const;
  TimePoint awaited_until() const;
  bool run_is_ending() const;

  struct Doubt {
    std::string why;        // It is empty if the count is believed.
    bool is_fatal = false;  // The count has spoilt the learner's own schedule, so this incarnation cannot go on.
  };
  // Counts reach all learners, so each report is checked before it is counted.
  Doubt check_tokens(Incarnation incarnation, const Hello& hello, bool invited);
  Doubt check_tokens(Session& session, const Step& step);
  std::string check_tokens(const Contribution& contribution) const;
  bool is_leap(std::uint64_t tokens) const { return sizes_.is_leap(tokens, settings()); }

 private:
  Doubt doubt(const std::string& learner, std::uint64_t tokens, const std::string& why, bool is_slip = false) const;
  bool is_alone(const std::string& learner) const;

  Ledger& ledger_;
  SessionTable& sessions_;
  StepSizes sizes_;
  bool ended_ = false;
};

}  // namespace diloco::syncer_core
