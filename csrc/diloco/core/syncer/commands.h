// Executes the commands of `diloco ctl`, which change settings, pause or resume merging, and drain or readmit a learner. Each is executed
// or refused at once, is written to the event log, and runs only once however often it is repeated. It owns the last commands and the
// first values of the settings that they changed, and calls Sites, Verdicts and PayloadMemory.
#pragma once

#include <deque>
#include <map>
#include <set>
#include <string>

#include "diloco/core/syncer/payload_memory.h"
#include "diloco/core/syncer/sites.h"
#include "diloco/core/syncer/verdicts.h"

namespace diloco::syncer_core {

class Commands : Component {
 public:
  Commands(const Component& base, Sites& sites, Verdicts& verdicts, PayloadMemory& memory)
      : Component(base), sites_(sites), verdicts_(verdicts), memory_(memory) {}

  void on_ctl(const FrameEvent& frame);
  void apply_stored_commands();
  std::map<std::string, std::string> ordered_settings() const;
  std::string settings_difference(const std::map<std::string, std::string>& wanted) const;
  void keep_fixed(const std::map<std::string, std::string>& wanted);

 private:
  struct Executed {
    std::string sender;  // The ids of its key, or "" for the operator. Each sender has its own command ids.
    Ctl command;
    CtlReply reply;
  };

  CtlReply answer(const Ctl& command, const FrameEvent& frame);
  CtlReply announce(const Ctl& command);
  void record_command(const Ctl& command, const std::string& text);
  CtlReply execute(const Ctl& command, std::string_view sender = {});
  std::string carry_out(const Ctl& command);
  std::string change_settings(const std::map<std::string, std::string>& wanted);
  std::string drain(const std::string& learner, Seconds within_s);

  Sites& sites_;
  Verdicts& verdicts_;
  PayloadMemory& memory_;
  std::deque<Executed> commands_;                  // the last ones
  std::map<std::string, std::string> began_with_;  // settings that a command has changed, as they were at first
  std::set<std::string> ended_fit_;                // settings that were fitted until a command set them
  std::map<std::string, SessionId> drained_;       // by learner
};

}  // namespace diloco::syncer_core
