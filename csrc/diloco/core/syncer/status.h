// The state that launchers and learners decide by, what `diloco status` shows (docs/reference/status.md), the warning when nothing can be
// merged, and the lines about the inner step's scale. It owns the timers of those lines, and only reads the components that it is given.
#pragma once

#include <optional>
#include <string>

#include "diloco/core/reminder.h"
#include "diloco/core/syncer/bootstrap.h"
#include "diloco/core/syncer/merging.h"
#include "diloco/core/syncer/metrics.h"
#include "diloco/core/syncer/sites.h"
#include "diloco/core/syncer/snapshots.h"
#include "diloco/core/syncer/uploads.h"

namespace diloco::syncer_core {

class Status : Component {
 public:
  Status(const Component& base, const Sites& sites, const Lineage& lineage, Merging& merging, Bootstrap& bootstrap, Snapshots& snapshots,
         Publisher& publisher, Verdicts& verdicts, Pacer& pacer, SyncRate& rate, PayloadMemory& memory, const Uploads& uploads,
         const Guard& guard, const Fitter& fitter, const Leases& leases, const Metrics& metrics)
      : Component(base),
        sites_(sites),
        lineage_(lineage),
        merging_(merging),
        bootstrap_(bootstrap),
        snapshots_(snapshots),
        publisher_(publisher),
        verdicts_(verdicts),
        pacer_(pacer),
        rate_(rate),
        memory_(memory),
        uploads_(uploads),
        guard_(guard),
        fitter_(fitter),
        leases_(leases),
        metrics_(metrics) {}

  std::string json_text() const;
  control::ShardState state(bool in_detail) const;  // The shell adds the storage and the lease.
  void say_waiting();
  void say_inner_scale();
  TimePoint next_reminder() const { return stuck_.next(); }

 private:
  std::string waiting_text() const;
  control::LearnerState learner_state(const Account& account, const Session* session) const;
  control::ShardDetails details() const;
  std::map<std::string, EntrySums> sums_by_learner() const;
  std::uint64_t tokens_in_flight() const;
  void add_learners(nlohmann::json& out) const;
  nlohmann::json fragments_json() const;
  nlohmann::json rounds_json() const;

  const Sites& sites_;
  const Lineage& lineage_;
  Merging& merging_;
  Bootstrap& bootstrap_;
  Snapshots& snapshots_;
  Publisher& publisher_;
  Verdicts& verdicts_;
  Pacer& pacer_;
  SyncRate& rate_;
  PayloadMemory& memory_;
  const Uploads& uploads_;
  const Guard& guard_;
  const Fitter& fitter_;
  const Leases& leases_;
  const Metrics& metrics_;
  Reminder stuck_;  // that nothing can be merged
  struct Lasting {
    InnerScale scale;
    Clock from_clock = 0;
    TimePoint since = 0.0;
  } lasting_;  // The scale has stayed near this one.
  std::optional<InnerScale> said_scale_;
};

}  // namespace diloco::syncer_core
