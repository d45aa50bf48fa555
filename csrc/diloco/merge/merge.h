// One round's arithmetic, from payloads to the next version: screen, merge (weighted mean, RDA or isotropic, per tensor),
// outer step, outgoing image. Pure functions of their arguments, called on worker threads.
//
// Results depend on the members' order (learner-id order) only, never on arrival, threads or instruction set: sums over a
// tensor are sums over its blocks (kernels/kernels.h), added in order whoever made them.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "diloco/base/buffer_pool.h"
#include "diloco/base/checksum.h"
#include "diloco/base/parallel.h"
#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/fragment/plan.h"
#include "diloco/merge/content_sums.h"
#include "diloco/merge/iso_plan.h"
#include "diloco/outer/outer.h"

namespace diloco {

class PartedLayout;
struct SegmentMember;

// Bytes to be sent in chunks, with the checksum of every chunk (xxh3-64), or without: then who sends a chunk takes it.
struct Image {
  ConstBufferPtr bytes;
  std::uint64_t chunk_bytes = 0;
  std::vector<std::uint64_t> checksums;
  std::vector<ConstBufferPtr> packed = {};  // Each chunk as codec/entropy.h has packed it, if that is done already.
};
// Once for all receivers. No bytes, no chunks. Throws ConfigError if chunk_bytes is 0.
void add_checksums(Image* image, const Parallel& parallel);
void add_packed_chunks(Image* image, const Parallel& parallel);

// The syncer's copy of one fragment. Immutable once published.
struct FragmentState {
  Version version;
  BufferPtr theta;        // f32, dense
  BufferPtr outer_state;  // f32, outer_state_floats arrays of numel one after the other; null for sgd
  std::uint64_t outer_steps = 0;  // made with this outer state
};

// The same version with exactly the weights of its image, which learners hold. Null if it has them already.
std::shared_ptr<const FragmentState> rounded_to_image(const FragmentState& state, const PayloadLayout& layout, const ConstBufferPtr& image);

struct ScreenResult {
  bool finite = false;
  std::vector<double> norms;  // l2 per segment, in f64 (fixed-order block sums); 0 for a finite buffer, whose values are no step
  std::vector<float> peaks = {};  // the largest magnitude per segment of a finite buffer; 0 for all others
};
ScreenResult screen(const PayloadLayout& layout, const std::byte* payload);
// Of all segments; infinite if one is no number.
double total_norm(const std::vector<double>& norms);

// w = c_tokens^2 / c_steps (tokens_per_step), c_tokens, or 1; c_steps = 0 gives 0. Times 1/(1 + lambda*staleness).
double contribution_weight(Weights kind, std::uint64_t c_tokens, std::uint64_t c_steps, double discount,
                           std::uint64_t staleness);

struct MergeMember {
  std::string learner;          // for reports only
  ConstBufferPtr payload;       // contribution payload; displacement anchor - local
  double weight = 0.0;          // raw; normalised over the members. 0 (or not finite): contributes nothing
  std::vector<double> norms;    // from screen(); per segment. Empty: not known yet
  // anchor = syncer, of a member that is behind: the image (layout MergeJob::out) of the version it started from. Its
  // displacement is then taken against the previous theta instead: payload + (theta - image).
  ConstBufferPtr base_image;
  // Of an island whose ranks have encoded their parts in blocks: the layout of `payload`. Its norms must be known.
  std::shared_ptr<const PartedLayout> parted = nullptr;
  std::shared_ptr<const PayloadLayout> layout = nullptr;  // if it is not the job's; only in replays of 0.5.0 and before
};

bool has_weight(const MergeMember& member);

struct MergeJob {
  PayloadLayout in;             // of the contributions
  PayloadLayout out;            // of the image
  std::vector<bool> use_rda;    // per segment
  IsoPlan iso;
  double share = 1.0;           // factor on the merged pseudo-gradient: the members' share of a complete round
  OuterOptions outer;
  std::shared_ptr<const FragmentState> previous;
  Version next_version;
  std::uint64_t chunk_bytes = 1 << 20;
  std::vector<MergeMember> members;  // in learner-id order, at least one
  // Compressed downlink: the previous image, which is what every learner that is up to date holds to the bit. The next one is
  // not theta but this plus a change, encoded (layout `change`): theta - shadow as far as the encoding has it. What it
  // has not stays in that difference, so the next change brings it. `out` is all f32 then. Null: the image is theta.
  ConstBufferPtr shadow;
  PayloadLayout change;
  bool as_sent = false;  // the next theta is rounded to its image, so that the syncer holds exactly what learners hold
  std::optional<PayloadLayout> half;  // with a shadow: the next version is a half one, whose image has this layout
  kernels::Coarseness coarseness = 0;  // of the change
  bool stored = false;                // the next version goes to a state directory
  float retraction = 0.0f;            // with Nesterov: so many times the previous outer state are added to theta
  float lookahead = 0.0f;             // with a shadow: it follows the next theta plus so many times this outer step; only in replays of 0.4.0

  const PayloadLayout& layout_of(const MergeMember& member) const { return member.layout ? *member.layout : in; }
};

// The image is a buffer of its own. Else it is theta itself: the same bytes are not kept twice.
bool image_apart(const MergeJob& job);
// Of the state, the image and the change that come of it; `change` null: none does.
std::uint64_t state_bytes(const OuterOptions& outer, const PayloadLayout& image, const PayloadLayout* change);
std::uint64_t state_bytes(const MergeJob& job);

struct MergeResult {
  bool ok = false;                            // false: the next state would not be finite; nothing was replaced
  std::size_t largest_member = 0;             // valid if !ok: index of the member with the largest norm
  std::shared_ptr<const FragmentState> next;  // valid if ok
  Image image;                                // valid if ok; without checksums
  Image change;                               // valid if ok, of a job with a shadow: added to that it is `image`, to the bit
  Image half;                                 // valid if ok, of a half version: `image` in 16 bits
  Version previous;                           // of that shadow
  double delta_norm = 0.0;                    // l2 of the merged outer gradient
  std::optional<ContentSums> sums;            // taken by who keeps an event log
  // What to store: `next`, but with the shadow as its weights if there is one. So a restarted syncer has what its learners hold.
  std::shared_ptr<const FragmentState> to_store;
};
// Waits for a segment's merged pseudo-gradient, which lives as long as this function does. Its destructor waits too. It may throw.
using MergedTensor = std::function<const float*()>;
// Begins to merge one segment in place of the host, from its members with weight (segment_merge.h). The job and the members' payloads
// must outlive the result. It may throw.
using TensorMerger = std::function<MergedTensor(const MergeJob&, std::size_t segment, std::span<const SegmentMember>, const Parallel&)>;

// If every weight is 0 there is no outer step: theta and outer state are copied bit for bit, momentum does not move.
// Not ok if theta, the outer state or the image (bf16 rounds large values to Inf) would not be finite.
// Throws ConfigError if sizes in the job contradict each other. State and image come from the pool.
// Norms that are not known are taken tensor by tensor just before they are used: a tensor that fits into the last cache is read
// from memory once.
MergeResult run_merge(const MergeJob& job, BufferPool& pool, const Parallel& parallel, const TensorMerger& device = nullptr);
MergeResult run_merge(const MergeJob& job);  // on the caller's thread, without a pool

// Which tensors use RDA: the first rule of settings.merge_overrides that matches a name (aliases included), else
// settings.merge for tensors of at least two dimensions and the mean for the rest. Throws ConfigError if the rules
// cannot be read.
std::vector<bool> rda_segments(const Layout& layout, const PayloadLayout& payload, const Settings& settings);
// Which tensors get the isotropic merge, by the same rules.
IsoPlan iso_plan(const Layout& layout, const PayloadLayout& payload, const Settings& settings, IsoVersion version = IsoVersion::kCurrent);

}  // namespace diloco
