// What launchers and learners learn about a run (STATE_REPLY), and what launchers tell each other through it (SITE). Python has each of
// these records as a named tuple in diloco._C_light. docs/reference/protocol.md describes the exchanges.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "diloco/wire/messages.h"
#include "diloco/wire/record.h"

namespace diloco::control {

// ---- Hosting ----

// One shard's stay at a joined site. A shard that returns to that site has another tag.
struct Assignment {
  std::string site;
  std::uint32_t shard = 0;
  std::string tag;
  DILOCO_RECORD(Assignment, site, shard, tag);

  bool is_valid() const;
  std::string name() const;                          // It is SITE.SHARD.TAG, and names folders.
  static Assignment named(const std::string& name);  // It throws ConfigError.
};

// What the first site asks of an assignment's host.
enum class DesiredState : std::uint8_t {
  kWait,    // Run nothing, and keep the files.
  kCopy,    // Copy the shard's files from the first site, and start it.
  kServe,   // Run it. The files at the first site are outdated.
  kReturn,  // Stop it for good, and serve its files.
};
constexpr auto value_names(DesiredState) { return std::array{"wait", "copy", "serve", "return"}; }

// How far the host is with an assignment.
enum class ActualState : std::uint8_t {
  kWaiting,
  kServing,  // The shard listens, and merges while it has a lease.
  kParked,   // It has ended for good. If there is an address, its files can be copied there.
  kFailed,
};
constexpr auto value_names(ActualState) { return std::array{"waiting", "serving", "parked", "failed"}; }

struct AssignmentGoal {
  Assignment assignment;
  DesiredState state = DesiredState::kWait;
  DILOCO_RECORD(AssignmentGoal, assignment, state);
};

struct AssignmentReport {
  Assignment assignment;
  ActualState state = ActualState::kWaiting;
  std::string address;  // It is HOST:PORT while the shard's process listens.
  DILOCO_RECORD(AssignmentReport, assignment, state, address);

  bool is_valid() const;
};

struct SettingValue {
  std::string name, value;
  DILOCO_RECORD(SettingValue, name, value);
};

// What a host needs to start a shard as the first site would. It is public within the run.
struct ShardConfig {
  std::vector<SettingValue> settings;  // These are the given ones, since the preset chooses the others.
  std::string allow_list, first_site;
  DILOCO_RECORD(ShardConfig, settings, allow_list, first_site);
};

// The first site says where its shards should be. A shard without an assignment is at the first site.
struct ShardPlacement {
  std::vector<AssignmentGoal> goals;
  std::vector<std::string> hosts;     // These sites have the operator's consent.
  std::optional<ShardConfig> config;  // There is none if the first site keeps all shards.
  DILOCO_RECORD(ShardPlacement, goals, hosts, config);
};

// A joined site says how many shards it can host, and how far it is with those that it was assigned.
struct HostReport {
  std::uint32_t capacity = 0;  // It is 0 when the site wants to leave.
  std::uint32_t learners = 0;
  std::vector<AssignmentReport> shards;
  DILOCO_RECORD(HostReport, capacity, learners, shards);
};

// It lets a hosted shard merge until this time of the host's clock.
struct ShardLease {
  Assignment assignment;
  Seconds until_s = 0.0;
  DILOCO_RECORD(ShardLease, assignment, until_s);
};

// ---- The end of a run ----

enum class SiteStage : std::uint8_t {
  kActive,
  kLeft,     // The site does not wait for the final model.
  kStoring,  // Its learners store their state, or it fetches that model.
  kSaved,    // It has the weights that the confirmation names.
};
constexpr auto value_names(SiteStage) { return std::array{"active", "left", "storing", "saved"}; }

struct Confirmation {
  SiteStage stage = SiteStage::kActive;
  std::uint32_t weights = 0;  // It is a checksum of their versions.
  DILOCO_RECORD(Confirmation, stage, weights);
};

// The body of SITE. A shard keeps the last of each part for each sender, and stores none.
struct SiteMessage {
  std::optional<Confirmation> confirmation = {};  // It goes to every shard.
  std::optional<ShardPlacement> placement = {};   // These two go to shard 0.
  std::optional<HostReport> host = {};
  std::optional<ShardLease> lease = {};  // It goes to the hosted shard.
  DILOCO_RECORD(SiteMessage, confirmation, placement, host, lease);
};

// ---- The state of a shard ----

// The newest incarnation of a learner.
struct LearnerState {
  std::string incarnation;
  std::uint64_t step = 0;
  bool connected = false;
  bool delivered = false;  // It has handed over its last work.
  bool merged = false;     // Some of its work is in the weights.
  Seconds silent_s = 0.0;
  std::string id, host;
  std::uint64_t clock = 0, tokens = 0;
  Seconds step_s = 0.0;
  Seconds upload_s = 0.0, download_s = 0.0;  // They are for one sync, and 0 until they are measured.
  std::vector<std::uint64_t> outer_steps;    // These are of the weights that it has adopted, by fragment.
  bool stalled = false;                      // Its next step is overdue.
  bool lags = false;                         // Its link is so slow that rounds do not wait for it.
  // These are its TimeSpent, which only shard 0 knows.
  Seconds downloading_s = 0.0, evaluating_s = 0.0;
  DILOCO_RECORD(LearnerState, incarnation, step, connected, delivered, merged, silent_s, id, host, clock, tokens, step_s, upload_s,
                download_s, outer_steps, stalled, lags, downloading_s, evaluating_s);
};

// What a learner id has trained in all launches. The counted work is merged or under way.
struct LearnerTotals {
  std::string id;
  std::uint64_t tokens = 0, counted_tokens = 0, counted_steps = 0, merged_tokens = 0;
  DILOCO_RECORD(LearnerTotals, id, tokens, counted_tokens, counted_steps, merged_tokens);
};

struct FragmentVersion {
  std::uint32_t fragment = 0;
  std::uint64_t epoch = 0, outer_steps = 0;  // Both are 0 until a learner has joined this process of the shard.
  DILOCO_RECORD(FragmentVersion, fragment, epoch, outer_steps);
};

struct SiteState {
  std::string ids;                 // These are the learner ids that the site's key admits.
  std::optional<Seconds> asked_s;  // It is the time since the site's last request.
  Confirmation confirmation;
  std::optional<HostReport> host;
  DILOCO_RECORD(SiteState, ids, asked_s, confirmation, host);
};

struct LeaseState {
  Assignment assignment;
  Seconds clock_s = 0.0;  // The next lease may count from this time.
  Seconds remaining_s = 0.0;
  DILOCO_RECORD(LeaseState, assignment, clock_s, remaining_s);
};

// What a run had trained before it began from a script's checkpoint.
struct DataOrigin {
  std::uint64_t samples = 0;
  double progress = 0.0;  // This share of the script's schedule had passed.
  DILOCO_RECORD(DataOrigin, samples, progress);
};

struct DatasetState {
  std::string name;
  std::uint64_t samples = 0;
  std::string order;
  DataOrigin origin;
  std::vector<std::uint64_t> digests;
  bool has_fixed_shares = false;
  bool has_only_leases = false;  // Its record does not depend on the number of learners.
  DILOCO_RECORD(DatasetState, name, samples, order, origin, digests, has_fixed_shares, has_only_leases);
};

// What a shard has counted for a learner id in this process. Each token counts once for every fragment.
struct LedgerSums {
  std::string id;
  std::uint64_t processed = 0, merged = 0;
  DILOCO_RECORD(LedgerSums, id, processed, merged);
};

// The newest finite value that a script has reported under a name. It is a text, because it may be negative.
struct MetricValue {
  std::string name, value;
  DILOCO_RECORD(MetricValue, name, value);
};

// What is needed only now and then: by a learner that restores its state, by a command, and for a take-over.
struct ShardDetails {
  std::string began_from;  // It is the id of the snapshot from which this process has taken its weights, or "".
  bool momentum_cleared = false;
  std::uint64_t overlap_steps = 0, chunk_bytes = 0;
  std::vector<LedgerSums> ledgers;
  std::vector<SettingValue> settings;
  std::vector<std::string> fitted;     // The preset chooses these settings.
  std::vector<std::string> sent_away;  // These learners are locked out.
  std::vector<MetricValue> metrics;
  std::string stored_data, stored_rule;  // These are JSON, in the form in which a state directory stores them. Only shard 0 has data.
  DILOCO_RECORD(ShardDetails, began_from, momentum_cleared, overlap_steps, chunk_bytes, ledgers, settings, fitted, sent_away, metrics,
                stored_data, stored_rule);
};

// The body of STATE_REPLY.
struct ShardState {
  std::uint32_t shard = 0, shards = 1;
  std::uint64_t epoch = 0;
  Seconds uptime_s = 0.0;
  std::uint64_t tokens = 0, budget = 0;
  std::uint32_t quorum = 1, max_learners = 0, sync_every = 0;
  bool lockstep = false, error_feedback = false, isotropic = false;
  std::string outer_optimizer;
  std::vector<LearnerState> learners;
  std::vector<LearnerTotals> totals;
  std::vector<FragmentVersion> versions;
  std::uint64_t weight_bytes = 0, rounds_merged = 0;
  std::uint64_t largest_fragment = 0;  // It counts elements.
  bool rounds_open = false;
  bool in_flight = false;    // Delivered work waits for its merge, or a learner that has finished is still delivering.
  Seconds merge_s = 0.0;     // It is for one sync.
  Seconds interval_s = 0.0;  // The steps between two syncs take this long, unless links or merges delay those.
  std::string waiting;       // It tells a person why nothing is merged.
  bool storing = false;
  bool rounds_wait = false;  // They wait for the disk.
  std::string storage_error;
  bool paused = false;
  bool stopped_early = false;  // A script has ended the run for all learners.
  bool stopping = false, is_final = false;
  std::string timeline;
  bool awaits_weights = false;  // The shard has lost its state, and takes only trained weights.
  std::vector<SiteState> sites;
  std::optional<ShardPlacement> placement;
  std::optional<LeaseState> lease;      // Only a hosted shard has one.
  std::vector<DatasetState> datasets;   // Shard 0 lists them if the request has the flag kStateInDetail. The oldest comes first.
  std::optional<ShardDetails> details;  // It needs that flag too.
  DILOCO_RECORD(ShardState, shard, shards, epoch, uptime_s, tokens, budget, quorum, max_learners, sync_every, lockstep, error_feedback,
                isotropic, outer_optimizer, learners, totals, versions, weight_bytes, rounds_merged, largest_fragment, rounds_open,
                in_flight, merge_s, interval_s, waiting, storing, rounds_wait, storage_error, paused, stopped_early, stopping, is_final,
                timeline, awaits_weights, sites, placement, lease, datasets, details);
};

std::string encode(const SiteMessage&);
std::string encode(const ShardState&);
std::optional<SiteMessage> decode_site_message(Bytes, std::string* why);
std::optional<ShardState> decode_shard_state(Bytes, std::string* why);

}  // namespace diloco::control
