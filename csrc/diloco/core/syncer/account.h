// What the syncer remembers of one incarnation of a learner. The Ledger owns these records.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/codec/parts.h"
#include "diloco/wire/messages.h"

namespace diloco::syncer_core {

// One learner's encoded pseudo-gradient of one fragment, from its arrival until it is merged or refused.
struct Contribution {
  std::string learner;
  Incarnation incarnation = 0;
  Begin begin;
  ConstBufferPtr payload;
  std::vector<double> norms;
  TimePoint asked = 0.0, arrived = 0.0;                  // when it was requested, and when its last byte came
  Version asked_from;                                    // what the learner had adopted when it was asked
  std::shared_ptr<const PartedLayout> parted = nullptr;  // as in MergeMember
  double discount = 1.0;                                 // on its weight, in the round that merges it
  bool given_up = false;                                 // The learner has overwritten this work, so no newer copy will contain it.
  double norm = 0.0;                                     // without buffers
  double excess = 0.0;                                   // NormHistory::excess(), once a round has looked at it
  std::optional<std::uint32_t> spike_in = std::nullopt;  // NormHistory::spike_in(), if it has an excess
  std::uint64_t put_off_in = 0;                          // the round that left it for the next one, if any
  std::uint64_t bytes() const { return payload ? payload->size() : 0; }
};

// What the syncer keeps of every incarnation, also after it has ended: its part of the token ledger, and what decides how it is treated if
// it returns. There may be many, so it is small.
struct LedgerEntry {
  std::string learner;
  std::vector<Version> merged_in;  // by fragment, the version that contains its last contribution
  std::uint64_t tokens = 0, steps = 0;
  Clock clock = 0;
  TimePoint last_contact = 0.0;
  std::uint32_t fragments = 0;                     // Its model has so many of the plan's first fragments.
  std::uint64_t merged_tokens = 0;                 // summed over fragments
  std::map<std::string, std::uint64_t> discarded;  // as reported
  std::uint32_t bad_payloads = 0;
  bool in_table = false;  // Stored or returned weights contain its work, so it is never forgotten.
  bool survivor = false;  // It joined with versions from before the syncer's restart.
  // Whether it is barred from returning. `tombstone` says why.
  bool tombstoned = false;
  Clock bad_until = 0;  // learner's clock when the last bad one was refused
  std::string tombstone;
  bool left_a_trace() const { return merged_tokens > 0 || in_table || tombstoned || bad_payloads > 0; }
};

// The full record of a learner's newest incarnation, and of earlier ones for as long as the syncer holds a contribution of theirs.
struct Account : LedgerEntry {
  Incarnation incarnation = 0;
  std::string host;
  std::uint64_t pid = 0;
  std::vector<std::uint64_t> merged_to;              // by fragment, the token up to which its work is merged
  std::vector<std::optional<Contribution>> mailbox;  // by fragment, a validated contribution that waits for a round
  std::vector<Clock> due;                            // per fragment, trigger = arrival: its clock at the next pull
  std::optional<double> loss;                        // as in its last heartbeat
  bool orthogonal = false;                           // likewise
  double stride = 0.0, peak_stride = 0.0;            // likewise
  std::optional<double> momentum;                    // likewise
  bool scalable = false;                             // likewise
  double rate_scale = 1.0;                           // likewise; the strides do not contain it
  std::map<std::string, std::string> script;         // as in the last heartbeat that had it
  TimeSpent spent;                                   // likewise
  bool evaluates = false;                            // Its last heartbeat has added to the time in evaluations.
  std::vector<Version> adopted;                      // last known
  unsigned unheard = 0;                              // its sessions that timed out without any message after the WELCOME
  bool resumed = false;                              // has made a step after a FINISH
  bool finished = false;                             // has said FINISH after its last step
  bool invited = false;                              // its key is that of an invited site
  bool rereads = false;                              // It reports its batches, so it reads refused ones once more.
  std::uint64_t miscounted_to = 0;                   // the end of its last step whose token count was not believed

  double scaled_stride() const { return stride * rate_scale; }
  // Whether the mailbox has a contribution that includes the last token that the learner has reported.
  bool has_delivered_all(FragmentId p) const { return mailbox[p] && mailbox[p]->begin.to >= tokens; }
};

}  // namespace diloco::syncer_core
