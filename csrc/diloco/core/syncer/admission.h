// From HELLO to a session with all its connections: who may join, under which name, and with which model. It owns the HELLOs that wait for
// a taken learner id, and calls Sites, Lineage, Bootstrap, Growth, Commands, the Publisher, the Fitter, Verdicts and PayloadMemory.
#pragma once

#include <cstdint>
#include <map>

#include "diloco/core/syncer/bootstrap.h"
#include "diloco/core/syncer/commands.h"
#include "diloco/core/syncer/fitter.h"
#include "diloco/core/syncer/growth.h"

namespace diloco::syncer_core {

class Admission : Component {
 public:
  Admission(const Component& base, const Sites& sites, Lineage& lineage, Bootstrap& bootstrap, Growth& growth, Commands& commands,
            Publisher& publisher, Fitter& fitter, Verdicts& verdicts, PayloadMemory& memory)
      : Component(base),
        sites_(sites),
        lineage_(lineage),
        bootstrap_(bootstrap),
        growth_(growth),
        commands_(commands),
        publisher_(publisher),
        fitter_(fitter),
        verdicts_(verdicts),
        memory_(memory) {}

  void on_hello(const FrameEvent& frame);
  void on_lane(const FrameEvent& frame);
  void hear_holder(const Session& session, const Header& header);
  void admit_successor(SessionId holder);  // if a newcomer waits for its id
  void expire_probes();
  TimePoint probes_end_at() const;
  void newcomer_gone(PeerId peer);

 private:
  struct PendingHello {  // a newcomer with the id of a live learner, while the old session is probed
    PeerId peer = 0;
    Header header;
    Hello hello;
    std::uint64_t probe = 0;  // the number that the answer repeats
    TimePoint deadline = 0.0;
    bool invited = false;
  };
  void put_off_newcomer(SessionId holder);
  void admit(PeerId peer, const Header& header, const Hello& hello, bool invited);
  Session& open_session(PeerId peer, const Header& header, const Hello& hello, Growth::Fit& fits);
  void greet(PeerId peer, Session& session, const Growth::Fit& fits);
  ShardCard card();
  void bump_epoch(std::uint64_t at_least);
  void forget_run();
  void bind_part(Session& session, BulkLane& lane, const Part& part);
  void lay_out_blocks(Session& session, const std::vector<Part>& parts, const std::vector<std::vector<bool>>& owned);
  void complete_lanes(Session& session);

  const Sites& sites_;
  Lineage& lineage_;
  Bootstrap& bootstrap_;
  Growth& growth_;
  Commands& commands_;
  Publisher& publisher_;
  Fitter& fitter_;
  Verdicts& verdicts_;
  PayloadMemory& memory_;
  std::map<SessionId, PendingHello> pending_hellos_;  // by the holder of the id
  std::uint64_t probes_ = 0;
  std::uint64_t incarnation_ = 0;  // as in ShardCard
};

}  // namespace diloco::syncer_core
