// Takes the named metrics that scripts report, such as a held-out loss. It owns the newest values of each name, from which the dashboard
// collects its curves, and calls no component.
#pragma once

#include <map>
#include <set>
#include <string>

#include "diloco/core/syncer/component.h"
#include "diloco/wire/control_messages.h"
#include "diloco/wire/figure_messages.h"

namespace diloco::syncer_core {

class Metrics : Component {
 public:
  explicit Metrics(const Component& base) : Component(base) {}

  void on_report(const FrameEvent& frame);
  // The last values of an earlier syncer are shown until their names are reported again, or new names need the room.
  void recall(const FigureReport& earlier);
  void add_to(nlohmann::json& status) const;
  std::vector<control::MetricValue> newest() const;

 private:
  struct Series {
    Metric newest;
    std::vector<Metric> recent;          // It is in the order of arrival, and empty if `newest` is only recalled.
    std::set<Incarnation> awaited = {};  // These have not reported the evaluation that the last of `recent` stands for.
  };

  CtlReply answer(const FrameEvent& frame);
  bool take(const Metric& metric, Incarnation reporter);
  std::set<Incarnation> training_beside(Incarnation reporter) const;

  std::map<std::string, Series> by_name_;
};

}  // namespace diloco::syncer_core
