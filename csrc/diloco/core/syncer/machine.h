// The top of the syncer core. It owns the components, hands each event to the one that it concerns, and then lets all of them do what
// has become due. Nothing calls it but SyncerCore, and Evictions.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "diloco/core/syncer/admission.h"
#include "diloco/core/syncer/finishing.h"
#include "diloco/core/syncer/leases.h"
#include "diloco/core/syncer/presence.h"
#include "diloco/core/syncer/probes.h"
#include "diloco/core/syncer/status.h"
#include "diloco/core/syncer/transfers.h"
#include "diloco/core/syncer/uploads.h"

namespace diloco::syncer_core {

class Machine final : Evictions, public Component {
 public:
  explicit Machine(Tables& tables) : Component(tables, *this) {
    if (const auto saved = context().take_saved()) {
      bootstrap_.take_up(*saved);
      leases_.take_up(*saved);
      fitter_.take_up(*saved);
    }
  }

  std::vector<SyncerAction> handle(const SyncerEvent& event, TimePoint time);
  TimePoint next_deadline() const;
  std::string status_json() const { return status_.json_text(); }
  void recall_figures(const FigureReport& earlier) { metrics_.recall(earlier); }
  std::map<std::string, std::string> ordered_settings() const { return commands_.ordered_settings(); }
  std::string data_records() const { return leases_.stored(); }
  std::uint64_t payload_bytes_held() const { return memory_.usage().held; }

 private:
  bool dispatch(const SyncerEvent& event);
  void on_frame(const FrameEvent& frame);
  void on_session_frame(Session& session, const FrameEvent& frame);
  void on_peer_gone(PeerId peer, const std::string& why);
  void end_session(SessionId id, const std::string& why, bool cut);
  void on_tick();
  void serve_cap();
  void stop_if_done();
  void say_gains();

  // Each is given only those above it.
  PayloadMemory memory_{*this};
  SyncRate rate_{*this};
  Pacer pacer_{*this, rate_};
  Fitter fitter_{*this, pacer_, rate_};
  Verdicts verdicts_{*this};
  Leases leases_{*this};
  Snapshots snapshots_{*this, leases_};
  Transfers transfers_{*this, snapshots_};
  Sites sites_{*this};
  Lineage lineage_{*this};
  BufferCheck buffers_{*this};
  Probes probes_{*this};
  Metrics metrics_{*this};
  Overshoot overshoot_{*this};
  Guard guard_{*this, verdicts_, leases_};
  Publisher publisher_{*this, pacer_};
  Collector collector_{*this, pacer_, memory_};
  Growth growth_{*this, memory_};
  Commands commands_{*this, sites_, verdicts_, memory_};
  Presence presence_{*this, publisher_, verdicts_};
  Bootstrap bootstrap_{*this, lineage_, publisher_, verdicts_};
  Uploads uploads_{*this, bootstrap_, buffers_, verdicts_};
  Merging merging_{*this, collector_, publisher_, guard_, overshoot_, verdicts_, pacer_, fitter_, rate_, memory_, sites_};
  Finishing finishing_{*this, merging_, collector_, publisher_, memory_};
  Admission admission_{*this, sites_, lineage_, bootstrap_, growth_, commands_, publisher_, fitter_, verdicts_, memory_};
  Status status_{*this,  sites_, lineage_, merging_, bootstrap_, snapshots_, publisher_, verdicts_,
                 pacer_, rate_,  memory_,  uploads_, guard_,     fitter_,    leases_,    metrics_};

  bool mid_transfer_ = false;  // the present frame is a chunk that ends nothing
  TimePoint next_tick_ = 0.0;  // when time alone changes something
  bool stopped_ = false;
};

}  // namespace diloco::syncer_core
