// The bodies of LEASE and LEASE_REPLY. They are decoded as those of messages.h are.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "diloco/wire/messages.h"

namespace diloco {

// The begin and the end of each span of sample positions, in rising order. Positions count through all epochs.
using SpanEdges = std::vector<std::uint64_t>;

constexpr std::size_t kMostReadSpans = 8192, kMostHeldSpans = 256;
constexpr std::uint64_t kLastPosition = std::uint64_t{1} << 60;

// All learners that lease under one name must agree on this.
struct DatasetKey {
  std::uint64_t samples = 0;
  std::string order;
  bool operator==(const DatasetKey&) const = default;
};

struct Lease {
  std::string name;
  DatasetKey dataset;
  double tokens = 0.0;  // One sample counts this many, or 0 if that is unknown.
  std::uint64_t want = 0;
  std::uint64_t connected = 0;  // It repeats the learner's last reply, and is 0 before the first.
  SpanEdges read;               // The run has read these, by the learner's checkpoint and its earlier replies.
  SpanEdges own;                // This process has read these itself, and no reply has named them yet.
  SpanEdges held;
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
};

std::string encode(const Lease&);
std::string encode(const LeaseGrant&);
std::optional<Lease> decode_lease(Bytes, std::string* why);
std::optional<LeaseGrant> decode_lease_grant(Bytes, std::string* why);

}  // namespace diloco
