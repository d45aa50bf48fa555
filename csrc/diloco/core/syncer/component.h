// The syncer core has two layers. The tables below hold what several steps of a round share, and answer questions about it. The components
// above them each carry out one step, and own the state that only this step needs.
#pragma once

#include <string>
#include <utility>

#include "diloco/core/syncer/write_offs.h"

namespace diloco::syncer_core {

// Each table may use those that are declared before it.
struct Tables {
  explicit Tables(SyncerCoreOptions options) : context(std::move(options)) {}

  Context context;
  FragmentTable fragments{context};
  Ledger ledger{context, fragments};
  SessionTable sessions{context, fragments};
  Budget budget{context, ledger, sessions};
  RoundTable rounds{context, fragments, ledger, sessions, budget};
  WriteOffs write_offs{context, fragments, ledger, sessions, rounds};
};

// Lets any component end a session. This is the only call from a lower component to a higher one.
class Evictions {
 public:
  // Ends a session, and with `cut` also closes its connections. The Session object stays valid until the end of the event. Transfers,
  // Bootstrap and Admission react before this returns, even if one of them is the caller, and a waiting learner may be admitted. So finish
  // your own changes first. The same holds for violation() and for Verdicts, which end sessions through this.
  virtual void end_session(SessionId id, const std::string& why, bool cut) = 0;

 protected:
  ~Evictions() = default;
};

// A component may use all tables, and the components that its constructor is given.
class Component : protected InContext {
 protected:
  Component(Tables& tables, Evictions& evictions)
      : InContext(tables.context),
        fragments_(tables.fragments),
        ledger_(tables.ledger),
        sessions_(tables.sessions),
        budget_(tables.budget),
        rounds_(tables.rounds),
        write_offs_(tables.write_offs),
        evictions_(evictions) {}

  void violation(const Session& session, const std::string& text) const {
    reject(session.control, "malformed", "protocol violation by '" + session.account->learner + "': " + text);
    evictions_.end_session(session.id, "protocol violation: " + text, true);
  }

  FragmentTable& fragments_;
  Ledger& ledger_;
  SessionTable& sessions_;
  Budget& budget_;
  RoundTable& rounds_;
  WriteOffs& write_offs_;
  Evictions& evictions_;
};

}  // namespace diloco::syncer_core
