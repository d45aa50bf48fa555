// The syncer as a pure state machine: handle(event, now) -> actions. No thread, socket, file, clock or random source
// of its own. The shell (syncer/syncer.h) and the virtual cluster (sim/) link this same class.
//
// A round reads open -> pull -> collect -> quorum and grace -> merge -> outer step -> persist -> publish.
// A core is one shard of the syncer: it makes the plan of all fragments and serves those that the plan gives to its
// shard. Clocks, rounds, versions, epochs and sessions of other shards are none of its concern.
// Design: docs/design/algorithm.md. Not thread-safe: one owner.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "diloco/base/log_level.h"
#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/core/saved_run.h"
#include "diloco/merge/arrival_screen.h"
#include "diloco/merge/init_fragment.h"
#include "diloco/merge/merge.h"
#include "diloco/wire/frame.h"
#include "diloco/wire/messages.h"
#include "diloco/wire/objects.h"

namespace diloco {

// ---- events ----
struct FrameEvent {  // a frame from a peer; payload valid during handle() only
  PeerId peer = 0;
  Header header;
  std::span<const std::byte> payload;
  std::string_view admitted_as = {};  // learner ids that the peer's key may use (core/admission.h); "" = no keys
  bool loopback = false;  // the peer is on this machine; the shell finds that out only for CTL and OBJECT_REQUEST
};
struct BytesEvent {  // a part of a frame has come from a peer
  PeerId peer = 0;
};
struct PeerGoneEvent {
  PeerId peer = 0;
  std::string why;
};
struct ScreenDone {
  JobId job = 0;
  ScreenResult result;
};
struct MergeDone {
  JobId job = 0;
  MergeResult result;
};
struct InitDone {
  JobId job = 0;
  InitResult result;
};
struct Persisted {
  FragmentId fragment = 0;
  Version version;
};
struct FileServed {
  OutFrame reply;
};
struct Tick {};
struct ShutdownEvent {  // finish the open rounds or give up after this long
  Seconds give_up_after_s = 10.0;
};
using SyncerEvent =
    std::variant<FrameEvent, BytesEvent, PeerGoneEvent, ScreenDone, MergeDone, InitDone, Persisted, FileServed, Tick, ShutdownEvent>;

// ---- actions ----
struct SendTo {
  PeerId peer = 0;
  OutFrame frame;
};
struct CutPeer {
  PeerId peer = 0;
  std::string why;
};
struct RunScreen {  // the rest of it: screen->finish(payload)
  JobId job = 0;
  std::shared_ptr<ArrivalScreen> screen;
  ConstBufferPtr payload;
};
struct RunInit {  // decode an uploaded anchor into the first state of a fragment: run_init(init)
  JobId job = 0;
  InitJob init;
};
struct RunMerge {
  JobId job = 0;
  MergeJob merge;
  FragmentId fragment = 0;
};
struct Persist : SavedFragment {  // before Publish; answered by Persisted. All but the state only with `keeps_state`
  FragmentId fragment = 0;
  std::shared_ptr<const RunModel> model;
};
struct Log {
  LogLevel level = LogLevel::kInfo;
  std::string text;
};
struct Record {  // one line of the event log, JSON
  std::string line;
};
struct Stopped {  // shutdown is complete; text says how
  std::string text;
};
struct ServeFile {  // answered by FileServed
  ObjectRequest request;
};
using SyncerAction = std::variant<SendTo, CutPeer, RunScreen, RunInit, RunMerge, Persist, Log, Record, Stopped, ServeFile>;

struct SyncerCoreOptions {
  Settings settings;
  std::uint32_t shard = 0, shards = 1;        // this one, of so many
  std::uint64_t payload_memory_bytes = 1ull << 30;
  std::uint64_t epoch_floor = 0;              // highest epoch an earlier life is known to have used; 0 = none known
  bool keeps_state = false;                   // somebody stores what is persisted: then first weights are, too
  std::shared_ptr<const SavedRun> saved;      // what an earlier life has stored; its plan is kept
  std::map<std::string, std::string> ordered;  // ordered_settings() of an earlier life: ordered again at the start
  std::string from_snapshot;                  // id of the snapshot that `saved` is, for the status; "" = it is none
  bool momentum_cleared = false;              // of that snapshot, for the status
  std::string timeline;                       // of a run with sites (core/syncer/sites.h); "" = none
  std::string site;                           // the name in the ids of this site's learners, if it has taken the run over
  bool launched = false;                      // a bare Learner that no launcher has started gives first weights only once it trains
  bool awaits_weights = false;                // first weights come only from `saved`, or from a learner that holds a version
  bool serves_own_files = false;              // the objects `files` are those of this shard's folder (syncer/hosting.h)
  std::function<std::uint64_t()> random;      // session ids and lane tokens
};

struct FigureReport;

class SyncerCore {
 public:
  explicit SyncerCore(SyncerCoreOptions options);
  ~SyncerCore();
  std::vector<SyncerAction> handle(const SyncerEvent& event, TimePoint now);
  // When a Tick is wanted at the latest; +infinity if nothing waits on time. Frames that bring bytes or a sign of life do
  // not look at what is due.
  TimePoint next_deadline() const;
  // Everything `diloco status` shows, as JSON text.
  std::string status_json(TimePoint now) const;
  void recall_figures(const FigureReport& earlier);  // The status shows them until newer ones come.

  // For tests, the virtual cluster and the embedding program.
  // Null until initialised, and if it is another shard's.
  std::shared_ptr<const FragmentState> fragment(FragmentId fragment) const;
  // The same, or what was stored and no learner has been sent yet.
  std::shared_ptr<const FragmentState> newest(FragmentId fragment) const;
  const Plan& plan() const;  // of all shards
  const Layout& layout() const;
  std::uint64_t epoch() const;
  bool is_paused() const;
  std::map<std::string, std::string> ordered_settings() const;  // those that orders have changed, as they are now
  std::string data_records() const;                             // for SavedRun::data
  std::uint64_t payload_bytes_held() const;
  std::vector<std::size_t> parts_of_learners() const;  // of those that are connected

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace diloco
