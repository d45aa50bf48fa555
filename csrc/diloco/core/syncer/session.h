// What the syncer knows of one connection of a learner. The SessionTable owns these records.
#pragma once

#include <algorithm>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <vector>

#include "diloco/core/liveness.h"
#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"
#include "diloco/core/syncer/account.h"
#include "diloco/merge/arrival_screen.h"
#include "diloco/quorum/ema.h"
#include "diloco/quorum/link_meter.h"

namespace diloco::syncer_core {

// Parts of one upload of an island, put together as they arrive.
struct Gathering {
  Begin begin;              // of part 0
  BufferPtr whole;          // payload of the unsharded fragment; null if nobody wants it
  std::uint32_t left = 0;   // parts not complete
  std::vector<bool> begun;  // by part
  bool given_up = false;    // a part did not come or did not agree; the others' bytes are dropped
};

// What one part of a session sends and is sent, over `lanes` bulk connections. A learner of one process has one part, and an
// island has one for each part of the model.
struct BulkLane {
  std::vector<PeerId> peers = std::vector<PeerId>(1);  // by lane; 0 until LANE
  PeerId first() const { return peers.front(); }
  bool bound() const { return std::find(peers.begin(), peers.end(), PeerId{0}) == peers.end(); }
  Reassembly uplink;
  ReceiverCredit uplink_credit;
  Outbox downlink;
  std::uint64_t acknowledged = 0;                               // bytes of the downlink
  Liveness liveness;                                            // of parts after the first; that of the first is the control connection's
  Part part;                                                    // what the rank holds, by tensor of the run's layout; empty: everything
  std::vector<bool> owned;                                      // by tensor: taken from this part
  std::map<std::uint64_t, std::shared_ptr<Gathering>> filling;  // by transfer under way: what it is a part of, if anybody wants it

  PartMap map(const Layout& layout, const PayloadLayout& payload) const { return {layout, payload, part, owned}; }
};

// One connection's life of a learner: control and bulk channels.
struct Session {
  SessionId id = 0;
  PeerId control = 0;
  std::uint64_t lane_token = 0;
  std::vector<BulkLane> lanes;         // by part
  std::uint32_t ranks = 1;             // processes of the learner
  std::vector<std::uint32_t> tensors;  // by tensor of HELLO's layout: its index in the run's
  bool whole = false;                  // every lane is there: the learner can contribute and be sent to
  std::vector<TensorSpec> beyond;      // what it has added next, and the run does not have; by name
  bool beyond_adopted = false;         // it has a version of that: an earlier life of the syncer had it
  std::map<std::pair<FragmentId, PayloadKind>, std::shared_ptr<Gathering>> gathering;
  std::map<FragmentId, std::shared_ptr<const PartedLayout>> parted;  // of its contributions, where they have blocks
  // Newest version sent of each fragment. Where a change may follow, and of an island, the next one is sent when this one has
  // been adopted: it may then be a change to it, and all ranks adopt the same.
  std::vector<Version> sent;
  std::set<FragmentId> held_back;  // a newer one waits for that, or a whole one for its turn between the changes
  TimePoint whole_again_at = 0.0;  // it is sent no other whole fragment before
  bool waits_for_turn = false;     // in the Publisher's queue: it is sent no weights yet
  Account* account = nullptr;
  Liveness liveness;

  // Pace.
  Clock clock = 0;
  std::uint64_t steps = 0, tokens = 0;
  TimePoint last_step = 0.0;
  Ema step_s{0.3}, tokens_per_s{0.2};
  LinkMeter link;
  bool kept_up = false;                 // its link, when the last round closed
  std::vector<std::uint64_t> siblings;  // as in its last heartbeat
  TimePoint siblings_at = 0.0;
  double lr = 0.0;         // 0 = not known
  unsigned lr_apart = 0;   // heartbeats in a row with a learning rate far from everybody else's
  double in_rounds = 1.0;  // moving average of whether a round had its contribution

  // Per fragment of the plan, whether its model has it or not.
  std::vector<Version> adopted;
  std::vector<Digest> digests;                       // as in its HELLO
  std::set<FragmentId> damaged;                      // its anchor is not what it was sent
  std::vector<Version> welcomed_at;                  // as in its WELCOME
  std::vector<std::optional<std::uint64_t>> pulled;  // round of the outstanding PULL (trigger = arrival: 0)
  std::vector<Version> pulled_from;                  // version the answer to it may be a change against
  std::vector<TimePoint> pulled_at;
  std::vector<TimePoint> adopts_by;                     // the next round does not wait longer for it to adopt the newest version
  std::vector<std::shared_ptr<ArrivalScreen>> screens;  // of what is arriving, by fragment
  std::vector<unsigned> missed;                         // rounds in a row that closed without the answer
  std::set<FragmentId> armed;
  bool can_finish = false, gives_state = false;  // as in HELLO
  std::optional<std::set<FragmentId>> rest;      // it has said FINISH: fragments of which it still owes work
  bool let_go = false;                           // FINISH_ACK is out
  struct Stay {
    TimePoint since = 0.0;
    Seconds limit_s = 0.0;
  };
  std::optional<Stay> stay;       // it waits for its work to come back, and has not been answered yet
  std::uint64_t told_tokens = 0;  // of the other learners, in the last heartbeat

  std::uint64_t reserved = 0;                             // payload memory of outstanding pulls and the transfers under way
  std::map<FragmentId, std::uint64_t> delivered_at_byte;  // first lane: downlink byte at which the fragment's last image ends

  bool island() const { return ranks > 1; }
  bool has_state_to_give() const { return control != 0 && gives_state && steps > 0 && !account->finished; }
  std::uint32_t fragments() const { return account->fragments; }
  bool has(FragmentId fragment) const { return fragment < fragments(); }
  std::size_t lanes_bound() const {
    return static_cast<std::size_t>(std::count_if(lanes.begin(), lanes.end(), [](const BulkLane& lane) { return lane.bound(); }));
  }
  bool waits_for_whole(FragmentId fragment) const { return held_back.contains(fragment) && sent[fragment] <= adopted[fragment]; }
  bool downlink_idle() const {
    return std::ranges::all_of(lanes, [](const BulkLane& lane) { return lane.downlink.idle(); });
  }
  BulkLane* lane_of(PeerId peer) {
    const auto found = std::ranges::find_if(lanes, [peer](const BulkLane& lane) { return std::ranges::count(lane.peers, peer) > 0; });
    return found == lanes.end() ? nullptr : &*found;
  }
  std::shared_ptr<const PartedLayout> parted_of(FragmentId fragment, PayloadKind kind) const {
    return kind == PayloadKind::kContribution && parted.contains(fragment) ? parted.at(fragment) : nullptr;
  }
  void end_pull(FragmentId fragment, std::uint64_t reserved_bytes) {
    pulled[fragment].reset();
    link.upload_ended(fragment);
    reserved -= reserved_bytes;
  }
  ReceiverCredit& uplink_credit() { return lanes.front().uplink_credit; }
};

}  // namespace diloco::syncer_core
