// Leases the samples or files of a dataset to learners, lowest positions first, and follows those who read fixed shares
// (docs/reference/protocol.md). It owns the records of the datasets and knows who holds what, and it calls no component.
// Every reply carries what has been merged and every request brings it back, so the learners complete an outdated record after a restart.
#pragma once

#include <cstdint>
#include <list>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "diloco/core/syncer/component.h"
#include "diloco/core/syncer/data_record.h"

namespace diloco::syncer_core {

class Leases : Component {
 public:
  explicit Leases(const Component& base) : Component(base) {}

  void on_request(const FrameEvent& frame);
  // Moves the batches whose steps are merged into the records, and frees those whose steps are lost.
  void settle();
  // Returns the records and the write-offs that they are judged by. They fit the present weights and any later ones.
  std::string stored() const;
  void take_up(const SavedRun& run);  // It throws ConfigError.
  // Changes to the newest later records that fit the recovered weights, once all of those are here.
  void catch_up();
  void add_to(nlohmann::json& status) const;
  void add_to(control::ShardState& state) const;
  // Whether the learner reads a stream, whose files may differ in kind, a dataset with an `identity`, or one that most others do not read.
  bool data_may_differ(const std::string& learner) const;

 private:
  // Whose word on a dataset counts for more. A survivor had leases from an earlier incarnation of the syncer.
  struct Standing {
    bool local = false, survivor = false;
    bool is_witness() const { return local || survivor; }
    auto operator<=>(const Standing&) const = default;
  };
  struct Holder {
    Incarnation incarnation = 0;
    SampleSpans held;
    std::optional<TimePoint> absent_since;
  };
  struct ShareReader {
    Incarnation incarnation = 0;
    std::uint64_t share = 0;
    SessionId session = 0;
  };
  struct Dataset : DataRecord {
    Standing vouched;  // It is the best of the learners that have leased it.
    std::optional<TimePoint> opened_at;
    std::uint64_t awaited = 0;  // This many learners had leases from the syncer's earlier incarnation.
    std::set<std::string> arrived;
    std::map<std::string, Holder> holders;  // The keys of these two are learner ids.
    std::map<std::string, ShareReader> share_readers;
    Retries retries;
  };

  void take_records(const std::string& stored, bool is_later);
  bool fits(const LaterRecords& records) const;
  std::size_t most_holders() const;
  std::vector<const DataRecord*> begun() const;
  LeaseGrant answer(const FrameEvent& frame);
  Standing standing_of(const Lease& request, const FrameEvent& frame) const;
  Dataset* find(const Lease& request);
  Dataset& find_or_add(const Lease& request);
  void take_batches(Dataset& dataset, const Lease& request, Journal& journal, LeaseGrant& reply);
  void settle(Dataset& dataset, Journal& journal);
  DataRecord with_work_under_way(const Dataset& dataset) const;
  SampleSpans read_or_under_way(const Dataset& dataset) const;
  SampleSpans taken_for(const Dataset& dataset, Incarnation asker) const;
  LeaseGrant recall_file(const Lease& request);
  LeaseGrant recall(const Lease& request, const Account& account);
  LeaseGrant follow_share(const Lease& request, const Session& session);
  std::string make_way(const Lease& request, const std::string& learner, Standing standing);
  LeaseGrant grant(const Lease& request, const Account& account, Standing standing);
  SampleSpans held_by_others(const Dataset& dataset, const std::string& learner) const;
  bool is_early(const Dataset& dataset) const;
  void release_absent(Dataset& dataset, Incarnation asker, std::uint64_t until) const;
  void take_last_report(const Lease& request, const FrameEvent& frame);

  std::list<Dataset> datasets_;  // The oldest comes first.
  std::size_t bytes_ = 0;        // of their states and journals. What is freed shows at the next recount.
  TimePoint recount_at_ = 0.0;
  std::vector<LaterRecords> later_;  // The newest comes first.
};

}  // namespace diloco::syncer_core
