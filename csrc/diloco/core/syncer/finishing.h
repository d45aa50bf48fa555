// Learners that leave in order, and the end of a run. A learner that has said FINISH is asked for the rest of its work at once, fragment by
// fragment as memory allows. That work is merged by the scheduled rounds while there are any, and by last rounds otherwise. At the end of
// the token budget the last rounds wait for all learners; then the weights are final, and every learner that stays is told so once it holds
// them. It owns the FinishNotes, and calls Merging, the Collector, the Publisher and PayloadMemory.
#pragma once

#include <map>
#include <string>

#include "diloco/core/syncer/merging.h"

namespace diloco::syncer_core {

class Finishing : Component {
 public:
  Finishing(const Component& base, Merging& merging, Collector& collector, Publisher& publisher, PayloadMemory& memory)
      : Component(base), merging_(merging), collector_(collector), publisher_(publisher), memory_(memory) {}

  void on_finish(Session& session, const Header& header);
  void count_claims();
  void collect_rest();
  void open_last_rounds();
  void answer_stays();
  void rest_on_shadows();                      // once merging has ended
  bool on_persisted(const Persisted& stored);  // false unless these are weights that it has rounded

 private:
  bool awaits_witnesses(const Session& session) const;
  bool owes(const Session& session, FragmentId p) const;
  bool schedule_runs() const;
  bool lockstep_goes_on() const;
  bool last_rounds_are_due() const;
  std::size_t last_quorum(FragmentId p) const;
  void open_last_round(FragmentId p);
  bool work_is_moving() const;
  void end_run();
  bool round_weights();
  std::string why_unmerged() const;

  Merging& merging_;
  Collector& collector_;
  Publisher& publisher_;
  PayloadMemory& memory_;
  std::map<FragmentId, Version> rounded_;  // the last version that round_weights() has looked at
  std::map<FragmentId, Version> storing_;
};

}  // namespace diloco::syncer_core
