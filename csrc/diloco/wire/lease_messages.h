// The bodies of LEASE and LEASE_REPLY. They are decoded as those of messages.h are.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "diloco/wire/control_messages.h"

namespace diloco {

// The begin and the end of each span of sample positions, in rising order. Positions count through all epochs.
using SpanEdges = std::vector<std::uint64_t>;

constexpr std::size_t kMostReadSpans = 8192, kMostHeldSpans = 1024, kMostMarks = 4096, kLongestState = std::size_t{512} << 10;
constexpr std::size_t kMostBatches = 1024;
constexpr std::uint64_t kLastPosition = std::uint64_t{1} << 60;
// The numbers of a loop's steps are leased like the samples of a dataset of this size.
constexpr std::uint64_t kStepNumbers = std::uint64_t{1} << 40;

// A position is a sample of a map-style dataset, a file of a stream, or a sample of a stream that is repeated without end.
enum class DatasetKind : std::uint8_t { kIndexed = 0, kFiles, kSequence };

// It has a digest of each of kDigestedSamples samples, field after field. A digest of 0 is unknown.
using SampleDigests = std::vector<std::uint64_t>;
// A random field has zeros, and a rare augmentation changes few samples. So a field differs only if half of its samples do.
bool digests_agree(const SampleDigests& a, const SampleDigests& b);
constexpr std::size_t kDigestedSamples = 8, kMostDigestedFields = 8;

// A fixed share has its count in the upper half of a number, and its index in the lower.
constexpr std::uint64_t shares_of(std::uint64_t share) { return share >> 32; }
constexpr std::uint64_t index_of_share(std::uint64_t share) { return share & 0xffffffff; }

// How far a leased file, a fixed share or a learner's pass through a sequence has come.
struct Mark {
  std::uint64_t at = 0;  // It is the position of the file, the share, or 0.
  std::uint64_t epoch = 0, taken = 0;
  std::string state;  // Only learners read it. It may lag behind, and an empty one leaves the last in place.
  std::string name;   // It is that of the file, or of the learner.
};

// What a step has trained on. It is read for good once that step is merged.
struct Batch {
  std::uint64_t id = 0;     // Ids rise within an incarnation.
  std::uint64_t token = 0;  // It is the step's first token, counted from 1. With 0, the batch needs no merge.
  SpanEdges read = {};
  std::vector<Mark> marks = {};
};

// All learners that lease under one name must agree on this.
struct DatasetKey {
  std::uint64_t samples = 0;
  std::string order;
  DatasetKind kind = DatasetKind::kIndexed;
  control::DataOrigin origin = {};
  bool operator==(const DatasetKey&) const = default;
  bool counts_steps() const { return samples == kStepNumbers; }
};

// What a script has decided for all learners, such as a lower learning rate. Of those with the highest version, the first one counts.
struct Decree {
  std::uint64_t version = 0;
  std::string text = {};  // Only learners read it. It is left out if the other side has it.
};

struct Lease {
  std::string name;
  DatasetKey dataset;
  double tokens = 0.0;  // One sample counts this many, or 0 if that is unknown.
  std::uint64_t want = 0;
  std::uint64_t connected = 0;  // It repeats the learner's last reply, and is 0 before the first.
  SpanEdges read;               // The weights have these, by the learner's checkpoint and its earlier replies.
  SpanEdges own;                // This process has passed over these, and no reply has named them yet.
  SpanEdges held;
  SampleDigests digests = {};
  std::uint64_t from = 0;   // Lower positions are not wanted.
  std::uint64_t share = 0;  // A learner with a fixed share leases nothing, and only reports its mark.
  std::vector<Batch> batches = {};
  bool recalls = false;       // It only asks for the run's record.
  std::uint64_t after = 0;    // The batches follow the one with this id, or are the oldest that the learner has.
  std::uint64_t rewinds = 0;  // The learner has obeyed this many.
  std::string file = {};      // With `recalls`, it asks how far this file was read as a part of other streams.
  // A grant ends with an epoch, or at a place in it that leaves the remainder `phase` when divided by `unit`.
  std::uint64_t unit = 1, phase = 0;
  std::uint64_t until = kLastPosition;  // This position and later ones are not wanted.
  Decree decree = {};
};

struct LeaseGrant {
  // After kNotConnected the learner may ask again.
  enum class Outcome : std::uint8_t { kGranted = 0, kRefused, kNotConnected };

  Outcome outcome = Outcome::kGranted;
  std::string why = {};
  SpanEdges granted = {}, read = {}, taken = {};
  std::vector<std::string> learners = {};  // These hold leases,
  std::uint64_t connected = 0;             // and this many of them are connected.
  bool waits = false;                      // The syncer has restarted, and grants nothing until the other holders have reported.
  bool overrules = false;                  // The request's `read` was not believed, so this one replaces it.
  SpanEdges lost = {};                     // Others read these files of the request's `held`.
  std::vector<Mark> marks = {};
  std::uint64_t sync_every = 0;
  bool other_data = false;               // The learner has trained on another dataset, so its tokens say nothing about this one.
  bool known = false;                    // Somebody has trained on this dataset.
  SpanEdges merged = {};                 // It is `read` without the work under way.
  std::uint64_t heard = 0, settled = 0;  // Up to these ids, the learner's batches have arrived, and may be forgotten.
  std::uint64_t rewinds = 0;             // When it rises, the learner must go back to the run's marks.
  Decree decree = {};
};

std::string encode(const Lease&);
std::string encode(const LeaseGrant&);
std::optional<Lease> decode_lease(Bytes, std::string* why);
std::optional<LeaseGrant> decode_lease_grant(Bytes, std::string* why);

}  // namespace diloco
