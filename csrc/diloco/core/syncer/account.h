// What the syncer remembers of one incarnation of a learner. The Ledger owns these records.
#pragma once

#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/codec/parts.h"
#include "diloco/wire/messages.h"

namespace diloco::syncer_core {

struct Contribution {
  std::string learner;
  Incarnation incarnation = 0;
  Begin begin;
  ConstBufferPtr payload;
  std::vector<double> norms;
  TimePoint asked = 0.0, arrived = 0.0;                  // the PULL it answers was sent; its last byte was here
  Version asked_from;                                    // what the learner had adopted when it was asked
  std::shared_ptr<const PartedLayout> parted = nullptr;  // as in MergeMember
  double discount = 1.0;                                 // on its weight, in the round that merges it
  bool given_up = false;                                 // its learner has said MISS: no newer copy of its work contains this one
  double norm = 0.0;                                     // without buffers
  double excess = 0.0;                                   // Lengths::excess(), once a round has looked at it
  std::uint64_t put_off_in = 0;                          // the round that left it for the next one, if any
  std::uint64_t bytes() const { return payload ? payload->size() : 0; }
};

// What one life (incarnation) of a learner leaves behind, beside merged_to: all that decides how it is treated if it
// comes back after all, and its part of the ledger. Kept for every life, so it is small.
struct Life {
  std::string learner;
  std::vector<Version> merged_in;  // per fragment: version its last contribution went into
  std::uint64_t tokens = 0, steps = 0;
  Clock clock = 0;
  TimePoint last_contact = 0.0;
  std::uint32_t fragments = 0;                     // the plan's first ones, that its model has
  std::uint64_t merged_tokens = 0;                 // summed over fragments
  std::map<std::string, std::uint64_t> discarded;  // as reported
  std::uint32_t bad_payloads = 0;
  bool in_table = false;  // merged_to came with a merged table: never forgotten
  bool survivor = false;  // it came with versions from an earlier life of the syncer
  bool tombstoned = false;
  Clock bad_until = 0;    // learner's clock when the last bad one was refused
  std::string tombstone;  // why
  bool left_a_trace() const { return merged_tokens > 0 || in_table || tombstoned || bad_payloads > 0; }
};

// A learner's newest life, and earlier ones as long as something of theirs is held.
struct Account : Life {
  Incarnation incarnation = 0;
  std::string host;
  std::uint64_t pid = 0;
  std::vector<std::uint64_t> merged_to;              // per fragment: nothing before it is merged again
  std::vector<std::optional<Contribution>> mailbox;  // per fragment: complete and screened
  std::vector<Clock> due;                            // per fragment, trigger = arrival: its clock at the next pull
  std::optional<double> loss;                        // as in its last heartbeat
  bool orthogonal = false;                           // likewise
  double stride = 0.0, peak_stride = 0.0;            // likewise
  std::optional<double> momentum;                    // likewise
  bool scalable = false;                             // likewise
  double rate_scale = 1.0;                           // likewise; the strides do not contain it
  std::map<std::string, std::string> script;         // as in the last heartbeat that had it
  std::vector<Version> adopted;                      // last known
  unsigned unheard = 0;                              // sessions that ended for silence without a word after the WELCOME
  bool finished = false;                             // has said FINISH: no more steps come
  bool invited = false;                              // its key is that of an invited site
  bool rereads = false;                              // it reports its batches, so refused ones come once more
  std::uint64_t miscounted_to = 0;                   // the end of its last step whose token count was not believed

  double scaled_stride() const { return stride * rate_scale; }
  // The mailbox has a copy that reaches to the last token that the learner has reported.
  bool has_delivered_all(FragmentId p) const { return mailbox[p] && mailbox[p]->begin.to >= tokens; }
};

}  // namespace diloco::syncer_core
