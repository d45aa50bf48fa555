// What the sites of a run agree on through the syncer: the timeline, the hosts of shards, and the end of the run. It owns what they have
// announced, reported and confirmed, and calls no component. Nothing is stored, since launchers repeat their messages until they see them
// in the shard's state.
//
// The timeline names the history of the weights, and changes when the run goes back to a snapshot. A learner names the timeline in which
// it started, so none can bring abandoned weights back.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <utility>

#include "diloco/core/syncer/component.h"
#include "diloco/wire/control_messages.h"

namespace diloco::syncer_core {

class Sites : Component {
 public:
  explicit Sites(const Component& base) : Component(base) {}

  // It turns away a learner of another run or timeline.
  bool keeps_out(PeerId peer, const Hello& hello) const;
  // It takes kStop or kFinalise, and says whether that was news.
  bool announce(Order order) { return !std::exchange(order == Order::kFinalise ? final_ : stopping_, true); }
  bool is_final() const { return final_; }
  void resume() { stopping_ = final_ = false; }
  void on_message(const FrameEvent& frame);
  void asked_by(std::string_view ids);
  // Whether the run's first round should wait for sites that start with the run.
  bool awaits_starters() const;
  void add_to(nlohmann::json& status) const;
  void add_to(control::ShardState& state) const;

 private:
  std::string take(const FrameEvent& frame);
  bool awaits_weights() const;

  std::optional<control::ShardPlacement> placement_;
  bool stopping_ = false, final_ = false;
  // The keys of these three are the ids of the allow-list, which bounds their number.
  std::map<std::string, control::Confirmation> confirmed_;
  std::map<std::string, control::HostReport> hosts_;
  std::map<std::string, TimePoint> asked_at_;
};

}  // namespace diloco::syncer_core
