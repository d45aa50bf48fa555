// Orders of an operator while the run goes on (`diloco ctl`): other settings, merging paused and resumed, a learner sent home in order, or
// let in again. Each is done or refused at once, is a line of the event log, and is done once however often it comes. It owns the last
// orders and the first values of the settings that they changed, and calls Sites, Verdicts and PayloadMemory.
#pragma once

#include <deque>
#include <map>
#include <set>
#include <string>

#include "diloco/core/syncer/payload_memory.h"
#include "diloco/core/syncer/sites.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Orders : Component {
 public:
  Orders(const Component& base, Sites& sites, Verdicts& verdicts, PayloadMemory& memory)
      : Component(base), sites_(sites), verdicts_(verdicts), memory_(memory) {}

  void on_ctl(const FrameEvent& frame);
  void obey_stored_orders();
  std::map<std::string, std::string> ordered_settings() const;
  std::string settings_difference(const std::map<std::string, std::string>& wanted) const;
  void keep_fixed(const std::map<std::string, std::string>& wanted);

 private:
  struct Obeyed {
    std::string sender;  // The ids of its key, or "" for the operator. Each sender has its own order ids.
    Ctl order;
    CtlReply reply;
  };

  CtlReply answer(const Ctl& order, const FrameEvent& frame);
  CtlReply announce(const Ctl& order);
  void record_order(const Ctl& order, const std::string& text);
  CtlReply obey(const Ctl& order, std::string_view sender = {});
  std::string carry_out(const Ctl& order);
  std::string change_settings(const std::map<std::string, std::string>& wanted);
  std::string drain(const std::string& learner, Seconds within_s);

  Sites& sites_;
  Verdicts& verdicts_;
  PayloadMemory& memory_;
  std::deque<Obeyed> orders_;                      // the last ones
  std::map<std::string, std::string> began_with_;  // settings that an order has changed, as they were at first
  std::set<std::string> ended_fit_;                // settings that were fitted until an order
  std::map<std::string, SessionId> drained_;       // by learner
};

}  // namespace diloco::syncer_core
