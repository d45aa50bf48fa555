// What the syncer knows of one connection of a learner. The SessionTable owns these records.
#pragma once

#include <algorithm>
#include <map>
#include <memory>
#include <vector>

#include "diloco/core/liveness.h"
#include "diloco/core/outbox.h"
#include "diloco/core/reassembly.h"
#include "diloco/core/syncer/account.h"
#include "diloco/core/syncer/open_pulls.h"
#include "diloco/core/syncer/session_notes.h"
#include "diloco/core/syncer/step_pace.h"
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
  LaneWatch watch;
  Reassembly uplink;
  ReceiverCredit uplink_credit;
  Outbox downlink;
  std::uint64_t acknowledged = 0;                               // bytes of the downlink
  Liveness liveness;                                            // of parts after the first; that of the first is the control connection's
  Part part;                                                    // what the rank holds, by tensor of the run's layout; empty: everything
  Digest own_weights = 0;                                       // as in its HELLO or LANE
  std::vector<bool> owned;                                      // by tensor: taken from this part
  std::map<std::uint64_t, std::shared_ptr<Gathering>> filling;  // by transfer under way: what it is a part of, if anybody wants it

  void heard(PeerId peer, TimePoint now) {
    liveness.heard(now);
    watch.heard(static_cast<std::size_t>(std::ranges::find(peers, peer) - peers.begin()), now);
  }
  PartMap map(const Layout& layout, const PayloadLayout& payload) const { return {layout, payload, part, owned}; }
};

// A learner's control and bulk channels, from its handshake until it disconnects.
struct Session {
  // The handshake sets these.
  SessionId id = 0;
  PeerId control = 0;  // 0 once the session has ended
  Account* account = nullptr;
  std::uint64_t lane_token = 0;
  std::uint32_t ranks = 1;                // processes of the learner
  bool gives_state = false;               // as in HELLO
  Source source = Source::kBare;          // likewise
  std::vector<Incarnation> contributors;  // likewise
  bool whole = false;                     // every lane is there: the learner can contribute and be sent to
  std::vector<std::uint32_t> tensors;     // by tensor of HELLO's layout: its index in the run's
  std::vector<TensorSpec> beyond;         // what it has added next, and the run does not have; by name
  bool beyond_adopted = false;            // it has a version of that: an earlier incarnation of the syncer had it
  std::vector<Version> welcomed_at;       // as in its WELCOME
  InnerScale inner_scale;                 // likewise, or as in the last heartbeat that it was sent
  // Of its contributions, where they have blocks, by fragment.
  std::map<FragmentId, std::shared_ptr<const PartedLayout>> parted;

  // The learner reports these in HELLO and STEP.
  StepPace pace;
  std::vector<Version> adopted;  // by fragment of the plan, whether its model has it or not
  std::vector<Digest> digests;   // as in its HELLO; 0 once it has adopted another version

  // These follow the traffic.
  std::vector<BulkLane> lanes;  // by part
  Liveness liveness;
  LinkMeter link;
  OpenPulls pulls;
  kernels::Coarseness coarseness = 0;  // of its contributions, which the Fitter suits to its uplink

  PresenceNotes presence;
  BudgetNotes budget;
  BufferNotes buffers;
  BootstrapNotes bootstrap;
  PacerNotes pacer;
  CollectorNotes collector;
  UploadNotes uploads;
  MergingNotes merging;
  PublisherNotes publisher;
  FinishNotes finish;

  bool island() const { return ranks > 1; }
  bool has_state_to_give() const { return control != 0 && gives_state && pace.steps() > 0 && !account->finished; }
  std::uint32_t fragments() const { return account->fragments; }
  bool has(FragmentId fragment) const { return fragment < fragments(); }
  std::size_t lanes_bound() const {
    return static_cast<std::size_t>(std::count_if(lanes.begin(), lanes.end(), [](const BulkLane& lane) { return lane.bound(); }));
  }
  bool waits_for_whole(FragmentId fragment) const {
    return publisher.holds_back(fragment) && publisher.sent(fragment) <= adopted[fragment];
  }
  bool catches_up() const {
    return std::ranges::any_of(publisher.held_back(), [this](FragmentId p) { return waits_for_whole(p); });
  }
  // Whether it has come to a run that had merged already, and has yet to make its first step.
  bool starts_late() const {
    return pace.steps() == 0 && std::ranges::any_of(welcomed_at, [](const Version& version) { return version.n > 0; });
  }
  // By part. It is empty unless every rank has told what it started with.
  std::vector<Digest> own_weights() const {
    std::vector<Digest> all;
    for (const BulkLane& lane : lanes) {
      if (lane.own_weights != 0) all.push_back(lane.own_weights);
    }
    return all.size() == ranks ? all : std::vector<Digest>();
  }
  // Whether a version is queued that no rank has begun to receive, so that it can still be replaced.
  bool has_unbegun(FragmentId fragment) const {
    return std::ranges::all_of(lanes, [fragment](const BulkLane& lane) { return lane.downlink.waits(fragment); });
  }
  bool downlink_idle() const {
    return std::ranges::all_of(lanes, [](const BulkLane& lane) { return lane.downlink.idle(); });
  }
  BulkLane* lane_of(PeerId peer) {
    const auto found = std::ranges::find_if(lanes, [peer](const BulkLane& lane) { return std::ranges::count(lane.peers, peer) > 0; });
    return found == lanes.end() ? nullptr : &*found;
  }
  std::shared_ptr<const PartedLayout> parted_of(const Begin& begin) const {
    const auto found = parted.find(begin.fragment);
    return begin.kind == PayloadKind::kContribution && found != parted.end() ? found->second : nullptr;
  }
  OpenPulls::Request end_pull(FragmentId fragment) {
    link.upload_ended(fragment);
    return pulls.close(fragment);
  }
  ReceiverCredit& uplink_credit() { return lanes.front().uplink_credit; }
};

}  // namespace diloco::syncer_core
