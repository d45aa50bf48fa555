// Bodies of the control messages. MessagePack maps except STEP, which is fixed binary. decode_* return nullopt with a
// reason; they refuse counts larger than the bytes can hold before allocating, sizes that overflow, unknown enum
// values, missing or mistyped keys; unknown extra keys are ignored.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "diloco/base/inner_scale.h"
#include "diloco/base/types.h"
#include "diloco/fragment/layout.h"
#include "diloco/fragment/part.h"
#include "diloco/fragment/plan.h"
#include "diloco/fragment/schedule.h"

namespace diloco {

enum class Role : std::uint8_t { kLearner = 0, kOperator = 1, kMonitor = 2 };  // operator, monitor: reserved

// Discarded-interval reasons; the ledger's columns beside merged and outstanding. kInFlight is not a discard: it marks
// an interval that was sent and then overwritten locally, so only the syncer can still merge it. Nor is kAbsent: those
// tokens were processed before the fragment's tensors were in the model, so it never had any work of theirs.
enum class DiscardReason : std::uint8_t {
  kOverwritten = 0, kBlended, kCarryLimit, kLost, kStale, kNonfinite, kRefused, kInFlight, kAbsent
};
const char* reason_name(DiscardReason reason);

constexpr std::uint32_t kMaxParts = 1 << 12;  // of one island

using Digest = std::uint64_t;  // of a version's image (core/digest.h); 0: not known

// How surely a learner's own weights are those that a new run should begin with, in rising order. An evaluation process is a bare
// Learner that no launcher has started.
enum class Source : std::uint8_t { kBare = 0, kOptimizer, kLaunchedBare, kLaunchedOptimizer };

struct Hello {
  std::string learner_id;  // 1..64 bytes of text
  std::string run_id;      // may be empty
  std::string host;
  std::uint64_t pid = 0;
  Role role = Role::kLearner;
  std::string software;                          // "diloco 0.1.0"
  std::uint64_t highest_epoch = 0;               // of anything this learner has seen
  Layout layout;
  // Sizes (in tensors, ascending) that the layout had before tensors were added to it while training; empty: never. Not on
  // the wire then.
  std::vector<std::uint32_t> grown_from;
  // The plan it knows, as the run began, if that splits tensors; else empty and not on the wire. Indices are into `layout`.
  Plan split_plan;
  std::vector<Version> adopted;                  // per fragment of the plan it knows; empty at first
  std::vector<std::uint64_t> merged_to;          // per fragment, as far as the learner knows; same length
  std::vector<Digest> digests;                   // of `adopted`; same length, or empty and not on the wire
  std::map<std::string, std::string> settings;   // algorithm settings the learner insists on
  std::uint64_t tokens = 0, steps = 0;           // x so far
  Clock clock = 0;
  std::uint64_t downlink_credit = 0;             // bytes the syncer may send before the first CREDIT
  std::string codecs = "f32 bf16";               // names of those it knows, with spaces between; what it is without the key
  std::uint32_t shards = 1;                      // addresses in the learner's list; not on the wire if 1
  bool gives_state = false;                      // may be sent DONOR_REQUEST; not on the wire if false
  Digest own_weights = 0;                        // of the weights that this process started with; not on the wire if 0
  // These four are on the wire only where they differ from their defaults.
  Source source = Source::kBare;
  std::vector<Incarnation> contributors;         // whose work is in the versions of `adopted`
  std::uint64_t largest_step = 0;                // the most tokens of one step so far
  std::string rule_state;                        // the last one in a heartbeat of this shard, of any of its lives
  // An island: processes that train one copy of the model together. Its leader says HELLO for all; part 0 is the leader's.
  // Not on the wire for a learner of one process.
  std::uint32_t ranks = 1;                       // processes
  std::uint32_t parts = 1;                       // of the model, each on a bulk connection of its own; at most `ranks`
  Part part;                                     // by tensor of `layout`; empty if parts = 1
};

// Body of LANE for the parts of an island but the leader's: what the rank holds, by tensor of its leader's HELLO.
struct Lane {
  Part part;
  Digest own_weights = 0;  // as in HELLO
};

// What a shard says of itself, so that a learner can tell whether the shards of its list are those of one run.
struct ShardCard {
  std::uint64_t life = 0;  // random; 0: the syncer has one shard, and nothing of this is on the wire
  Seconds uptime_s = 0.0;
  std::uint64_t outer_steps = 0;        // that all its fragments have had
  std::vector<std::uint64_t> siblings;  // by shard: the lives that the last learner to say so was connected to; or empty
  Seconds siblings_age_s = 0.0;
  std::map<std::string, std::string> ordered;  // the settings that `diloco ctl` has changed
};

struct Welcome {
  std::uint64_t lane_token = 0;
  // The run's, as far as this learner's model has it: its first tensors. Indices in `plan` are into this one.
  Layout layout;
  Plan plan;
  std::vector<std::uint32_t> grown_from;     // sizes the layout had before each growth; tells plan.began_with. As in HELLO
  std::map<std::string, std::string> settings;
  std::vector<Version> versions;             // per fragment; none = not there yet, or another shard's
  std::vector<std::uint64_t> merged_to;      // per fragment, of this incarnation
  // (fragment, to) of every contribution of this incarnation that is still held here: all others that were sent in
  // earlier sessions of this syncer will never be merged.
  std::vector<std::pair<FragmentId, std::uint64_t>> held;
  ShardCard card = {};
  InnerScale inner_scale = {};  // Only that of shard 0 counts. It is not on the wire if it is the default.
};

// The refusals that are not final: the learner trains on and tries again.
constexpr const char* kStaleSyncer = "stale_syncer";
constexpr const char* kOtherTimeline = "timeline";
// The shard runs at another site. The text is its address and its public key, or empty while it is on its way. The client's transport
// follows this refusal by itself.
constexpr const char* kMoved = "moved";

struct Reject {
  std::string code;  // "layout", "buffers", "run_id", "protocol", "settings", "duplicate_id", "superseded", "role", "full",
                     // "learner_id", "ejected", "malformed", "shard", "memory", "codec", "key", "lanes", "parts", "tokens",
                     // kStaleSyncer, kOtherTimeline
  std::string text;  // one or two sentences: expected, got, what to do
};

struct Adopted {
  FragmentId fragment = 0;
  Version version;
};
// A learner's counters after a boundary. Fixed layout: clock, steps, tokens, n, then n adoptions.
struct Step {
  Clock clock = 0;
  std::uint64_t steps = 0;
  std::uint64_t tokens = 0;  // x: tokens since the start of this incarnation
  std::vector<Adopted> adopted;
};

// What an incarnation has done in place of training, while it was connected.
struct TimeSpent {
  Seconds downloading_s = 0.0;  // It has waited for weights, or for a donor's state.
  Seconds evaluating_s = 0.0;   // Its script has used the global weights.
  bool operator==(const TimeSpent&) const = default;
};

struct Heartbeat {
  bool probe = false;  // "answer at once"
  // Learner -> syncer only: totals so far, summed over fragments.
  std::map<std::string, std::uint64_t> discarded;
  double lr = 0.0;  // of its inner optimizer; 0 = not known
  std::vector<std::uint64_t> siblings = {};  // as in ShardCard, while it is connected to all of several shards
  std::optional<double> loss = {};           // the last one that its script reported; NaN stands for all that are not finite
  std::uint64_t batches = 0;                 // a digest of its model's first inputs; 0 = not known
  bool orthogonal = false;                   // its inner optimizer orthogonalises its updates, as Muon does
  double stride = 0.0;                       // how far that optimizer moves a weight in a step at full speed; 0 = not known
  std::map<std::string, std::string> script = {};  // its optimizer, batch and libraries, once in a session
  std::optional<double> momentum = {};             // of its optimizer, in [0, 1]; none if it has found no optimizer
  double peak_stride = 0.0;                        // at the top of its schedule; 0 = not known
  bool scalable = false;                           // it can apply an InnerScale to that optimizer
  double rate_scale = 1.0;                         // the InnerScale::rate of its last step; lr and the strides do not contain it
  TimeSpent spent = {};                            // Only shard 0 gets it, and only when it has changed.
  // Syncer -> learner only, each when it has changed.
  std::optional<InnerScale> inner_scale = {};  // of shard 0
  std::optional<std::string> rule_state = {};  // at most kMaxRuleStateBytes of text, which the learner gives back in HELLO
  // A script has ended the run for all. Its learner tells every shard, and each of those tells every learner.
  bool stopped_early = false;
  bool operator==(const Heartbeat&) const = default;
};

struct Arm {
  std::vector<FragmentId> fragments;
};

struct Pull {
  PayloadKind kind = PayloadKind::kContribution;  // or kAnchor
  FragmentId fragment = 0;
  std::uint64_t round = 0;
  Clock clock = 0;              // at which the round opened
  std::uint64_t merged_to = 0;  // of this incarnation on the fragment
  std::uint64_t held_to = 0;    // `to` of the contribution already in the mailbox, 0 = none
  // To a part of an island: which copy. Steps its leader's copy was made after; of an anchor, the version.
  std::uint64_t step = 0;
  Version base;
  kernels::Coarseness coarseness = 0;  // of the copies from now on; one that is staged already will do
};

// Incarnations of one run that are not retired: rows of a merged table, and what the syncer remembers. A row has at most
// 19 bytes, so the largest table fits a BEGIN.
constexpr std::size_t kMaxIncarnations = 1 << 16;

using MergedTable = std::vector<std::pair<Incarnation, std::uint64_t>>;

struct Begin {
  PayloadKind kind = PayloadKind::kContribution;
  FragmentId fragment = 0;
  std::uint64_t round = 0;  // of the pull being answered, or of the round that made the image
  // Contribution: version its displacement is against; anchor, image: version of the bytes; change: version it leads to.
  Version base;
  Version previous = {};    // change: version it is added to
  // Contribution: token interval [from, to) and the inner steps in it.
  std::uint64_t from = 0, to = 0, c_steps = 0;
  std::uint64_t step = 0;       // contribution: of an island: steps of this life so far; all parts must agree
  Clock clock = 0;          // learner's clock at staging; image: clock of the round
  MergedTable merged = {};  // anchor, image, change: merged_to of every incarnation contained in the bytes
  Digest digest = 0;        // anchor, image, change: of version `base`
  kernels::Coarseness coarseness = 0;  // contribution: for the event log only
};

struct Verdict {
  FragmentId fragment = 0;
  std::uint64_t from = 0, to = 0;
  DiscardReason reason = DiscardReason::kRefused;
  bool readopt = false;  // overwrite from the anchor and reset the inner optimizer state of the fragment
  std::string text;
};

// An operator's order to a running syncer. Each is complete by itself, so their sequence has no numbers; one that is repeated
// because no answer came does nothing twice.
enum class Order : std::uint8_t { kSet = 0, kPause, kResume, kDrain, kReadmit, kStop, kFinalise };
constexpr Order kLastOrder = Order::kFinalise;
constexpr auto value_names(Order) { return std::array{"set", "pause", "resume", "drain", "readmit", "stop", "finalise"}; }
const char* order_name(Order order);
struct Ctl {
  std::string id;  // of this order, 1..64 bytes of text; random from `diloco ctl`
  Order order = Order::kSet;
  std::map<std::string, std::string> settings;  // set: all of them or none
  std::string learner;                          // drain, readmit
  Seconds within_s = 0.0;                       // drain: how long it may take to bring the rest of its work
  bool operator==(const Ctl&) const = default;
};
struct CtlReply {
  bool done = false;
  std::string text;  // what holds now; or expected, got, what to do
};

std::string encode(const Hello&);
std::string encode(const Lane&);
std::string encode(const Welcome&);
std::string encode(const Reject&);
std::string encode(const Step&);
std::string encode(const Heartbeat&);
std::string encode(const Arm&);
std::string encode(const Pull&);
std::string encode(const Begin&);
std::string encode(const Verdict&);
std::string encode(const Ctl&);
std::string encode(const CtlReply&);

using Bytes = std::span<const std::byte>;
std::optional<Hello> decode_hello(Bytes, std::string* why);
std::optional<Lane> decode_lane(Bytes, std::string* why);
std::optional<Welcome> decode_welcome(Bytes, std::string* why);
std::optional<Reject> decode_reject(Bytes, std::string* why);
std::optional<Step> decode_step(Bytes, std::string* why);
std::optional<Heartbeat> decode_heartbeat(Bytes, std::string* why);
std::optional<Arm> decode_arm(Bytes, std::string* why);
std::optional<Pull> decode_pull(Bytes, std::string* why);
std::optional<Begin> decode_begin(Bytes, std::string* why);
std::optional<Verdict> decode_verdict(Bytes, std::string* why);
std::optional<Ctl> decode_ctl(Bytes, std::string* why);
std::optional<CtlReply> decode_ctl_reply(Bytes, std::string* why);

}  // namespace diloco
