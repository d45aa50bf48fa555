// What learners report of themselves, and heartbeats in both directions. A session that is silent for too long ends. It owns the
// PresenceNotes, and calls the Publisher and Verdicts.
#pragma once

#include <string>

#include "diloco/core/syncer/publisher.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Presence : Component {
 public:
  Presence(const Component& base, Publisher& publisher, Verdicts& verdicts) : Component(base), publisher_(publisher), verdicts_(verdicts) {}

  void on_step(Session& session, const Step& step, std::uint64_t other_shards_lack);
  // True if a learner that has not stepped yet tells something new of its optimizer, which may change the scale of its first step,
  // or if it stops the run early. The session may end here.
  bool on_heartbeat(Session& session, const Heartbeat& heartbeat);
  void on_bytes(PeerId peer);
  void watch();
  void tell_news();  // the inner scale and an early stop, to each learner that has not heard them
  TimePoint next_look() const;

 private:
  bool refuses_constants(const Session& session);
  bool refuses_batches(const Session& session, std::uint64_t digest);
  void check_lr(Session& session);
  std::string silence_of(const Session& session) const;
  void beat(Session& session);

  Publisher& publisher_;
  Verdicts& verdicts_;
  struct FirstWithBatches {
    std::string learner;
    SessionId session = 0;
    bool is_refused = false;
  };
  std::map<std::uint64_t, FirstWithBatches> by_batches_;  // by the digest of a learner's first inputs
  bool warned_of_batches_ = false;
};

}  // namespace diloco::syncer_core
