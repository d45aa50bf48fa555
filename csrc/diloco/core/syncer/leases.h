// Leases the samples of a dataset to learners, lowest positions first (docs/reference/protocol.md). It owns the record of what has been
// read and of who holds what, and calls no component. Nothing is stored: every reply carries the record and every request brings it
// back, so any learner restores it after a restart.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>

#include "diloco/core/syncer/component.h"
#include "diloco/core/syncer/sample_spans.h"

namespace diloco::syncer_core {

class Leases : Component {
 public:
  explicit Leases(const Component& base) : Component(base) {}

  static bool is_request(const FrameEvent& frame);
  void on_request(const FrameEvent& frame);

 private:
  struct Request {
    std::string name, order;
    std::uint64_t samples = 0, want = 0;
    std::uint64_t connected = 0;  // It repeats the learner's last reply, and is 0 before the first.
    double tokens = 0.0;          // One sample counts this many, or 0 if that is unknown.
    SampleSpans read, held;
  };
  struct Holder {
    Incarnation incarnation = 0;
    SampleSpans held;
  };
  struct Dataset {
    std::string order;
    std::uint64_t samples = 0;
    TimePoint opened_at = 0.0;
    std::uint64_t awaited = 0;  // This many learners had leases from the syncer's earlier life.
    std::set<std::string> arrived;
    SampleSpans read;
    std::map<std::string, Holder> holders;  // The key is the learner id.

    SampleSpans taken() const;
  };

  std::size_t most_holders() const;
  std::optional<Request> parse(const FrameEvent& frame) const;
  nlohmann::json answer(const Request& request, const Account& account);
  Dataset open(const Request& request) const;
  void release_absent(Dataset& dataset) const;
  void take_last_report(const Request& request, const FrameEvent& frame);
  void reply(const FrameEvent& frame, const nlohmann::json& body) const;

  std::map<std::string, Dataset> datasets_;
};

}  // namespace diloco::syncer_core
