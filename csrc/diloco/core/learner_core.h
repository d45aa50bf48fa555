// The learner as a pure state machine: handle(event, now) -> actions. It decides what to stage, what to adopt and with
// which formula, what to send; the shell (learner/learner.h) moves the numbers. Not thread-safe: the shell guards it
// with a mutex (the training thread and the I/O thread both feed it; no call computes for long).
//
// The syncer may be several shards. There is one connection to each, with channels, session, epoch and retries of its
// own; a fragment's messages go over its shard's. While one shard is away its fragments wait and all others go on (in
// lockstep training stands still once one of them is due). Plan, layout and settings come with the first WELCOME, and
// every other shard's must agree with them.
//
// Boundary order: count, stage, adopt, report. One boundary =
//   handle(Boundary) -> Stage...        execute, then
//   handle(StagesDone) -> Adopt..., or `holding()` in lockstep: wait and handle(Recheck) until it is false
//   execute the Adopts, then handle(AdoptsDone).
// Where copies are still being made when the training goes on (not in lockstep): begin them, handle(StagesDone{late}) -> Adopt... of
// other fragments; at the next boundary first end them, handle(CopiesDone), then handle(Boundary). A learner that `prepares` is told
// of each adoption one boundary ahead.
//
// As the leader of an island it only counts at Boundary, and stages and adopts what the plan of the last exchange says:
//   handle(Boundary), handle(IslandPlanned) -> Stage... on all ranks, handle(StagesDone) -> Adopt... on all ranks,
//   handle(AdoptsDone); then orders() and report() go into the next exchange.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/core/island.h"
#include "diloco/core/syncer_core.h"  // Log, Tick
#include "diloco/wire/frame.h"
#include "diloco/wire/messages.h"

namespace diloco {

// ---- events ----
// `shard`: whose connection it is, 0 with one shard.
struct ChannelUp {
  Channel channel = Channel::kControl;
  std::uint32_t shard = 0;
};
struct ChannelDown {
  Channel channel = Channel::kControl;
  std::string why;
  std::uint32_t shard = 0;
  bool refused = false;  // the two sides' keys do not fit
};
struct ChannelFrame {
  Channel channel = Channel::kControl;
  Header header;
  std::span<const std::byte> payload;
  std::uint32_t shard = 0;
};
struct ChannelBytes {  // a part of a frame has come on a bulk channel
  Channel channel = Channel::kBulk;
  std::uint32_t shard = 0;
};
struct Boundary {  // one real optimizer step has been made with this many tokens
  std::uint64_t tokens = 1;
  double lr = 0.0;  // of the inner optimizer; 0 = not known
};
struct OptimizerReported {  // as in Heartbeat
  bool orthogonal = false;
  double stride = 0.0;
  std::optional<double> momentum = {};
  double peak_stride = 0.0;
  bool scalable = false;
  double rate_scale = 1.0;
  bool operator==(const OptimizerReported&) const = default;
};
struct MovedToDevice {};  // between two boundaries: the learner `prepares` from now on
struct LossReported {  // heartbeats carry it from now on
  double loss = 0.0;
};
enum class Activity : std::uint8_t { kOther, kDownloading, kEvaluating };
struct ActivityBegun {  // The time until the next one counts for the heartbeats' TimeSpent.
  Activity activity = Activity::kOther;
};
struct BatchesReported {  // heartbeats carry it from now on
  std::uint64_t digest = 0;
};
struct ScriptReported {  // one heartbeat of each session carries it
  std::map<std::string, std::string> script;
};
struct StopEarly {};  // The script ends the run for all learners. Heartbeats carry that from now on.
struct IslandPlanned {  // leader of an island: what all ranks do now
  std::shared_ptr<const IslandPlan> plan;
};
struct Grow {  // the model has these tensors, too, from now on; the anchors are their values now. One shard, no island
  std::vector<TensorSpec> tensors;
};
struct StagesDone {
  bool late = false;  // the copies are only begun, and CopiesDone follows
};
struct Recheck {};  // lockstep, while holding()
struct CopiesDone {};  // of a boundary whose StagesDone was late; before the next Boundary
struct AdoptsDone {};
struct JoinAdopt {};  // before the first step: adopt whatever has arrived (no step is counted); ends with AdoptsDone
// No more steps: whatever is not merged yet is to reach the syncer, at most within `within_s`. The training thread stages and
// adopts for it as in lockstep, as long as holding(). CloseEvent follows, or another FinishEvent, which fetches newer weights, or a
// Boundary if the learner has been given more work after all.
struct FinishEvent {
  Seconds within_s = 0.0;
  std::uint64_t tokens = 0;  // of the last step, where they come late (islands)
  bool stays = false;        // it also holds until the work is merged and adopted, or the syncer says why it will not be
};
struct CloseEvent {
  Seconds flush_s = 0.0;
  std::uint64_t tokens = 0;  // likewise, if no FinishEvent has brought them
};
using LearnerEvent = std::variant<ChannelUp, ChannelDown, ChannelFrame, ChannelBytes, Boundary, IslandPlanned, Grow, StagesDone, Recheck,
                                  CopiesDone, AdoptsDone, JoinAdopt, Tick, FinishEvent, CloseEvent, LossReported, BatchesReported,
                                  ScriptReported, OptimizerReported, MovedToDevice, StopEarly, ActivityBegun>;

// ---- actions ----
struct ConnectChannel {
  Channel channel = Channel::kControl;
  std::uint32_t shard = 0;
};
struct DropChannel {
  Channel channel = Channel::kControl;
  std::uint32_t shard = 0;
};
struct SendOn {
  Channel channel = Channel::kControl;
  OutFrame frame;
  std::uint32_t shard = 0;
};
// A payload that is staged, and what was found while its bytes were at hand.
struct StagedImage {
  BufferPtr bytes;
  std::uint64_t chunk_bytes = 0;         // of the checksums; 0: none were taken
  std::vector<std::uint64_t> checksums;  // one for each chunk
  bool finite = true;
  kernels::Coarseness coarseness = 0;  // The core sets it before the copy is made.
};
using StagedImagePtr = std::shared_ptr<StagedImage>;
inline StagedImagePtr make_staged_image(std::uint64_t bytes) {
  return std::make_shared<StagedImage>(StagedImage{Buffer::make(bytes), 0, {}, true});
}
// Nobody but its pool has it, and no frame its bytes.
inline bool idle(const StagedImagePtr& image) { return image.use_count() == 1 && image->bytes.use_count() == 1; }
// out <- encode(anchor - local), payload layout of a contribution of the fragment. With error feedback
// out <- encode((anchor - local) + residual), left <- what that leaves out; both dense f32 of the fragment.
struct Stage {
  FragmentId fragment = 0;
  StagedImagePtr out;
  ConstBufferPtr residual;  // null: none
  BufferPtr left;           // null: no feedback
  std::uint64_t seed = 0;   // of stochastic rounding; 0: to nearest
};
struct AdoptFragment {  // training thread: local <- formula(next, local, anchor, sent); anchor <- next
  FragmentId fragment = 0;
  Version version;
  AdoptFormula formula = AdoptFormula::kRebase;
  float blend_alpha = 0.0f;
  ConstBufferPtr image;        // payload layout of an image; null: next = anchor (re-adoption)
  bool change = false;         // `image` has the layout of a change: next = anchor + it
  ConstBufferPtr sent;         // rebase: contribution payload that was merged, or null
  bool reset_inner_state = false;
  bool half = false;           // the version is one (fragment/plan.h)

  void take(PayloadKind kind, ConstBufferPtr bytes) {
    image = kind == PayloadKind::kOwn ? nullptr : std::move(bytes);
    change = is_change(kind);
    half = is_half(kind);
  }
  bool rounds() const { return change && half; }
  PayloadKind layout() const { return change ? PayloadKind::kChange : half ? PayloadKind::kHalfImage : PayloadKind::kImage; }
};
struct PrepareAdoption {  // this will probably be asked for at the next boundary; nothing changes yet
  AdoptFragment adoption;
};
struct Discard {  // ledger: tokens [from, to) on the fragment will never be merged (kInFlight: may still be)
  FragmentId fragment = 0;
  std::uint64_t from = 0, to = 0;
  DiscardReason reason = DiscardReason::kOverwritten;
};
struct Progress {  // ledger: tokens so far on every fragment
  std::uint64_t tokens = 0;
};
struct Rejected {  // a shard refused this learner for good; the shell raises it at the next call
  Reject reject;
};
// give_up_after_s passed without one of the shards. One is enough: without it part of the model is never synchronised.
struct GaveUp {
  std::string text;
};
struct Closed {};
// Training thread, in its place among the AdoptFragments: record anchor - local for the snapshot of this colour. No anchor is newer
// than the snapshot's weights; of the work since `from` these contain nothing, or exactly one of the `sent` copies.
struct Cut {
  struct Sent {
    std::uint64_t step = 0;  // after which it was staged
    std::uint64_t to = 0;
    ConstBufferPtr payload;
  };
  struct Work {
    Version adopted;
    std::uint64_t from = 0;
    std::vector<Sent> sent;
  };
  std::uint32_t colour = 0;
  std::uint64_t tokens = 0;  // this, `from` and `to` are known to the leader of an island only
  std::vector<Work> fragments;
};
struct ObjectAsked {  // an OBJECT_REQUEST, for the shell's ObjectDesk; `name` lives as long as the event's payload
  Header header;
  std::span<const std::byte> name;
};
using LearnerAction = std::variant<ConnectChannel, DropChannel, SendOn, Stage, AdoptFragment, PrepareAdoption, Discard,
                                   Progress, Rejected, GaveUp, Closed, Cut, ObjectAsked, Log>;

// Processes that train one copy of the model together.
struct IslandOptions {
  std::uint32_t ranks = 1;
  std::uint32_t parts = 1;  // of the model, each on a connection of its own
  Part part;                // the leader's, by tensor of its layout (which is the unsharded one); empty if parts = 1
};

struct LearnerCoreOptions {
  std::string learner_id, run_id, host, software;
  std::uint64_t pid = 0;
  Incarnation incarnation = 0;
  Layout layout;
  std::map<std::string, std::string> insisted_settings;
  std::string endpoint_text;         // for messages; the shards' addresses are separated by commas
  std::uint32_t shards = 1;          // of the syncer
  Seconds give_up_after_s = 0.0;     // 0 = never
  std::uint64_t staging_bytes = 0;   // 0 = no bound but the schedule
  bool prepares = false;             // its copies are late, and it wants a PrepareAdoption first
  Digest own_weights = 0;            // as in HELLO
  Source source = Source::kBare;     // likewise
  std::vector<Digest> kept;          // by fragment, of the images that its first anchors are; empty if they are its own
  bool gives_state = false;          // the shell answers ObjectAsked
  std::optional<IslandOptions> island;
  std::function<std::uint64_t()> random;  // jitter of the back-off
  // Copies bytes [offset, offset + out.size()) of the anchor payload of `fragment` (called inside handle()).
  std::function<void(FragmentId fragment, std::uint64_t offset, std::span<std::byte> out)> read_anchor;
};

struct LearnerStats {
  // "connecting": no shard has been reached yet. "joining": some have. "training": all are connected. "away": some are
  // no longer. "rejected", "closed".
  std::string state;
  std::string trouble;                      // why the first shard that is not connected is not; "" if all are
  bool has_first_shard = false;             // whether shard 0, which grants the leases on data, is connected
  std::uint64_t epoch = 0;                  // the highest of any shard
  std::uint64_t steps = 0, tokens = 0;
  Clock clock = 0;
  std::uint64_t adoptions = 0, contributions_sent = 0, contributions_merged = 0, reconnects = 0;
  std::uint64_t copies_staged = 0;
  // Summed over fragments; absent: of tensors that were added later, from before that.
  std::uint64_t tokens_merged = 0, tokens_outstanding = 0, tokens_absent = 0;
  std::map<std::string, std::uint64_t> discarded;           // reason -> tokens, summed over fragments
  std::uint64_t staged_bytes = 0, sent_image_bytes = 0, arriving_bytes = 0;
  std::uint64_t residual_bytes = 0;  // error feedback: of the fragments, and of the copies that may be merged
  std::vector<Version> versions;
  Clock run_clock = 0;           // how far the run is: largest clock of a learner,
  std::uint64_t run_tokens = 0;  // and tokens of all learners
};

class LearnerCore {
 public:
  explicit LearnerCore(LearnerCoreOptions options);
  ~LearnerCore();
  std::vector<LearnerAction> handle(const LearnerEvent& event, TimePoint now);
  TimePoint next_deadline() const;

  bool holding() const;          // lockstep, or finishing: the training thread must wait
  // An operator wants this learner to leave after the present step, and to take at most so long; 0: nobody does.
  Seconds asked_to_finish() const;
  bool joined() const;           // WELCOMEd by every shard, and every fragment adopted or (not in islands) ready to adopt
  std::string holding_for() const;
  const Plan* plan() const;      // null before the first WELCOME
  // The run's once WELCOMEd: same tensors, maybe in another order, without those that were added and the run does not have.
  const Layout& layout() const;
  const Settings& settings() const;
  const PayloadLayout& payload(FragmentId fragment, PayloadKind kind) const;
  LearnerStats stats() const;
  RunProgress progress() const;  // what the syncer has told of the others, and this learner's own
  InnerScale inner_scale() const;  // as shard 0 has told it last, also while that is away
  bool has_stopped_early() const;  // whether any shard has told of a learner's StopEarly

  bool busy() const;  // leader of an island: something is to be staged or adopted now
  // Leader of an island, after AdoptsDone: what goes into the next exchange. What orders() says is kept as it is until the
  // IslandPlanned that contains it. `plan_known`: every rank has been given the WELCOME.
  IslandOrders orders(bool plan_known);
  IslandReport report() const;
  // Body of the last WELCOME; empty before the first.
  const std::string& welcome() const;
  // Image of the version that report() called arrived, for the replicas; null if it is another.
  ConstBufferPtr arrived(FragmentId fragment, const Version& version) const;

 private:
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

}  // namespace diloco
