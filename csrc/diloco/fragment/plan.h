// Which tensor is in which fragment, which shard owns a fragment, and where each element lies in memory and on the wire.
#pragma once

#include <array>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "diloco/base/settings.h"
#include "diloco/base/types.h"
#include "diloco/fragment/layout.h"
#include "diloco/fragment/rows.h"
#include "diloco/kernels/kernels.h"

namespace diloco {

struct Fragment {
  std::vector<std::uint32_t> tensors;  // indices into layout.tensors, sorted by name: order on the wire
  std::uint64_t numel = 0;
  std::uint32_t shard = 0;  // syncer shard that owns the fragment
  std::map<std::uint32_t, Rows> rows = {};  // of those of `tensors` that are split: what this fragment has of them
  std::optional<Rows> rows_of(std::uint32_t tensor) const;  // none: it has the whole tensor
  bool operator==(const Fragment&) const = default;
};

struct Plan {
  std::vector<Fragment> fragments;
  std::uint32_t began_with = 0;  // fragments of the layout the run began with; 0: all of them
  std::uint32_t size() const { return static_cast<std::uint32_t>(fragments.size()); }
  // Fragments that share sync_every steps (fragment/schedule.h). What is added later follows the schedule of the others.
  std::uint32_t cycle() const { return began_with > 0 ? began_with : size(); }
  bool has_rows() const;  // some tensor is split
  // Only equal updates of such a fragment show equal data. The few 16-bit weights of a norm often move alike on any data.
  bool is_large(FragmentId p) const;
  bool operator==(const Plan&) const = default;
};

// A plan of whole tensors. Deterministic for equal layouts whatever the order of registration. At most
// min(num_fragments, number of tensors) fragments; strided: of layers.
//   balanced: longest first into the currently lightest bin (LPT; paper App. D; peak <= 4/3 - 1/(3P) of the best).
//   layer: consecutive tensors in natural name order ("h.2" < "h.10"), cut into P runs of near equal size.
//   strided: layers in natural order, dealt out in turn: layer i into fragment i mod P (Streaming DiLoCo, section 3.2). A
//     layer is the tensors whose names agree up to and with the first number ("h.2."); other tensors are one each.
//   tensor: tensors in natural order, dealt out in turn.
// Fragments go to the syncer's shards by LPT as well: longest first (ties: lower index) to the shard with the fewest
// elements (ties: the fewest fragments, then the lower index). Every shard gets one, or ConfigError.
Plan make_plan(const Layout& layout, Fragmenter fragmenter, std::uint32_t num_fragments, std::uint32_t shards = 1);
// The plan that a new run gets: the same, but `balanced` splits large tensors where that evens out the fragments (balanced.h).
Plan make_plan(const Layout& layout, const Settings& settings, std::uint32_t shards = 1);
// The plan of a run that goes on from what a learner holds, whichever version or merge rules it began with. `split` is the
// learner's plan if that has row ranges, else empty. Settings that cannot have made it give a plan of their own.
Plan resume_plan(const Layout& layout, const Plan& split, const Settings& settings, std::uint32_t shards = 1);
// The same fragments, dealt to another number of shards as make_plan() does.
Plan with_shards(Plan plan, std::uint32_t shards);
// The plan of a layout that has grown: `plan` is that of its first tensors, and stays as it is; the others get fragments
// behind it, which are no larger than its largest as far as whole tensors allow. One shard. Deterministic.
Plan grow_plan(const Plan& plan, const Layout& grown, Fragmenter fragmenter);
// How many of the first fragments have none but the layout's first `tensors`.
std::uint32_t fragments_within(const Plan& plan, std::size_t tensors);
// The first `fragments` of a plan, whose tensors are the first ones of its layout.
Plan first_of(const Plan& plan, std::uint32_t fragments);
// "" if the row ranges of every split tensor have each of its rows once, and no fragment has it whole. Else the first fault.
std::string rows_fault(const Plan& plan, const Layout& layout);
// Elements of a fragment of a plan without such a fault.
std::uint64_t numel_of(const Fragment& fragment, const Layout& layout);
// The names of a fragment's tensors, with the rows of those that are split: "embed.weight[0:4096]".
std::vector<std::string> block_names(const Fragment& fragment, const Layout& layout);
// Throws ConfigError unless every element of the layout is in exactly one fragment, numel adds up, and every fragment has
// one of `shards` shards, every shard a fragment.
void check_plan(const Plan& plan, const Layout& layout, std::uint32_t shards = 1);
// "" if both plans put the same tensors and rows into the same fragments of the same shards (the layouts may list them in
// another order). Else the first difference, as what is so in `a` "and" in `b`: "6 fragments and 4".
std::string first_difference(const Plan& a, const Layout& layout_of_a, const Plan& b, const Layout& layout_of_b);

// How the elements of one tensor are encoded inside a payload: in blocks of kernels::kBlock elements, each by itself
// (kernels/kernels.h has the formats, docs/reference/protocol.md their bytes).
enum class Codec : std::uint8_t {
  kF32 = 0, kBf16 = 1, kInt8 = 2, kInt4 = 3,
  kRetiredInt2 = 128, kRetiredSign1, kRetiredE3m0, kRetiredTopK  // only in replays; codec/retired.h
};
// Their names in the settings, by value.
const std::vector<std::string>& codec_names();
// Bytes of n elements. Of a multiple of kernels::kBlock it is also where the element n lies.
std::uint64_t codec_bytes(Codec codec, std::uint64_t n);
// Every element has bytes of its own, at the same place as in an array of that type.
constexpr bool by_element(Codec codec) { return codec == Codec::kF32 || codec == Codec::kBf16; }

// Bytes of one fragment on the wire: the tensors' segments in order, each starting at a multiple of 64.
constexpr std::uint64_t segment_start(std::uint64_t bytes_before) { return (bytes_before + 63) / 64 * 64; }
struct Segment {
  std::uint32_t tensor = 0;          // index into layout.tensors
  Codec codec = Codec::kF32;
  std::uint64_t numel = 0;
  std::uint64_t element_offset = 0;  // first element in the fragment's dense f32 array
  std::uint64_t byte_offset = 0;     // first byte in the payload
  std::optional<Rows> rows = {};     // of the tensor; none: all of it
  std::uint64_t first = 0;           // first element in the tensor
  bool buffer = false;               // TensorSpec::buffer
  bool verbatim = false;             // is_verbatim() of buffers.h
  bool halved = false;               // in a half version
};
struct PayloadLayout {
  std::vector<Segment> segments;
  std::uint64_t numel = 0;
  std::uint64_t bytes = 0;
  std::uint64_t int4_bytes = 0;  // of those

  // About how many bytes it takes on a link.
  std::uint64_t packed_bytes(kernels::Coarseness coarseness) const;
};
// What is left of int4's bytes after entropy coding, for normal values: a coarseness of 10 halves them. Other values take fewer.
double packed_share(kernels::Coarseness coarseness);
// The coarseness that leaves the nearest share.
kernels::Coarseness coarseness_for_share(double share);
constexpr double kInt4Bits = 4.0;  // what the settings call a share of 1
inline kernels::Coarseness coarseness_for_bits(double bits) { return coarseness_for_share(bits / kInt4Bits); }

enum class PayloadKind : std::uint8_t {
  kContribution = 0, kAnchor = 1, kImage = 2, kChange = 3, kHalfImage = 4, kHalfChange = 5, kOwn = 6
};
constexpr std::size_t kPayloadKinds = 7;
// A half version is exact in 16 bits: who adds its change then rounds the `halved` segments to bf16, and its image has them in bf16.
// kOwn has no bytes: the version is the weights that the learner started with.
constexpr bool is_half(PayloadKind kind) { return kind == PayloadKind::kHalfImage || kind == PayloadKind::kHalfChange; }
constexpr bool is_change(PayloadKind kind) { return kind == PayloadKind::kChange || kind == PayloadKind::kHalfChange; }
// contribution: settings.wire_dtype, 1-D and 0-d tensors always f32. anchor: all f32. image: settings.downlink_dtype
// (param: bf16 parameters travel as bf16, everything else as f32), or with a compressed downlink all f32. change, only with
// that: what takes who holds one image to the next, in settings.downlink_dtype, 1-D and 0-d tensors always f32.
PayloadLayout payload_layout(const Layout& layout, const Plan& plan, FragmentId fragment, PayloadKind kind,
                             const Settings& settings);
// All of them: [fragment][PayloadKind].
using PayloadLayouts = std::vector<std::array<PayloadLayout, kPayloadKinds>>;
PayloadLayouts payload_layouts(const Layout& layout, const Plan& plan, const Settings& settings);
std::uint64_t largest_payload(const PayloadLayouts& payloads, PayloadKind kind);  // bytes

}  // namespace diloco
