// The run's token budget: whether it is spent, who is still waited for, and whether the weights are final. It owns only the fact that the
// run has ended, and reads the Ledger and the SessionTable.
#pragma once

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

 private:
  Ledger& ledger_;
  SessionTable& sessions_;
  bool ended_ = false;
};

}  // namespace diloco::syncer_core
