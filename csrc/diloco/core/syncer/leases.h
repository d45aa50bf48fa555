// Leases the samples of a dataset to learners, lowest positions first (docs/reference/protocol.md). It owns the record of what has been
// read and of who holds what, and calls no component. Nothing is stored: every reply carries the record and every request brings it
// back, so any learner restores it after a restart.
#pragma once

#include <cstdint>
#include <map>
#include <set>
#include <string>

#include "diloco/core/syncer/component.h"
#include "diloco/core/syncer/read_record.h"

namespace diloco::syncer_core {

class Leases : Component {
 public:
  explicit Leases(const Component& base) : Component(base) {}

  void on_request(const FrameEvent& frame);

 private:
  // Whose word on a dataset counts for more. A survivor had leases from an earlier life of the syncer.
  struct Standing {
    bool local = false, survivor = false;
    bool is_witness() const { return local || survivor; }
    auto operator<=>(const Standing&) const = default;
  };
  struct Holder {
    Incarnation incarnation = 0;
    SampleSpans held;
  };
  struct Dataset {
    DatasetKey key;
    Standing vouched;  // It is the best of the learners that have named this key.
    TimePoint opened_at = 0.0;
    std::uint64_t awaited = 0;  // This many learners had leases from the syncer's earlier life.
    std::set<std::string> arrived;
    ReadRecord read;
    std::map<std::string, Holder> holders;  // The key is the learner id.

    SampleSpans taken() const;
  };

  std::size_t most_holders() const;
  LeaseGrant answer(const FrameEvent& frame);
  Standing standing_of(const Lease& request, const FrameEvent& frame) const;
  std::string agree_on_dataset(const Lease& request, Standing standing);
  LeaseGrant grant(const Lease& request, const Account& account, Standing standing);
  bool is_early(const Dataset& dataset) const;
  void release_absent(Dataset& dataset) const;
  void take_last_report(const Lease& request, const FrameEvent& frame);

  std::map<std::string, Dataset> datasets_;
};

}  // namespace diloco::syncer_core
