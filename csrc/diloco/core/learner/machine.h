// The top of the learner core. It owns the components, and hands each event to the one that it concerns. Only LearnerCore calls it.
#pragma once

#include <vector>

#include "diloco/core/learner/downloads.h"
#include "diloco/core/learner/leaving.h"

namespace diloco::learner_core {

class LearnerMachine : public LearnerComponent {
 public:
  explicit LearnerMachine(LearnerTables& tables) : LearnerComponent(tables) {}

  std::vector<LearnerAction> handle(const LearnerEvent& event, TimePoint time);
  TimePoint next_deadline() const;
  bool joined() const;
  LearnerStats stats() const;
  const Boundaries& boundaries() const { return boundaries_; }
  const Connections& connections() const { return connections_; }
  IslandLead& lead() { return lead_; }

 private:
  void on_frame(const ChannelFrame& frame);
  void on_message(ShardLink& link, const ChannelFrame& frame);
  void on_time();
  void count_time(Seconds passed);
  const char* state() const;

  // Each component is given only those that are declared before it.
  Connections connections_{*this};
  LearnerUploads uploads_{*this};
  Downloads downloads_{*this, connections_};
  Staging staging_{*this, uploads_};
  Adoptions adoptions_{*this, staging_, uploads_};
  IslandLead lead_{*this, staging_, adoptions_};
  Boundaries boundaries_{*this, staging_, adoptions_, lead_};
  Leaving leaving_{*this, boundaries_};
  bool started_ = false;  // The first event has set the clock.
};

}  // namespace diloco::learner_core
