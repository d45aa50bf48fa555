#include "diloco/base/settings_fields.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <string_view>
#include <type_traits>
#include <utility>

#include "diloco/base/typed_text.h"

namespace diloco::detail {
namespace {

template <typename E>
using Names = std::vector<std::pair<E, const char*>>;

const Names<Mode> kModes = {{Mode::kDecoupled, "decoupled"}, {Mode::kLockstep, "lockstep"}};
const Names<Offsets> kOffsets = {{Offsets::kStaggered, "staggered"}, {Offsets::kStreaming, "streaming"}};
const Names<Fragmenter> kFragmenters = {{Fragmenter::kBalanced, "balanced"},
                                        {Fragmenter::kLayer, "layer"},
                                        {Fragmenter::kStrided, "strided"},
                                        {Fragmenter::kTensor, "tensor"}};
const Names<Grace> kGraces = {
    {Grace::kAuto, "auto"}, {Grace::kAdaptive, "adaptive"}, {Grace::kFixed, "fixed"}, {Grace::kNone, "none"}};
const Names<Weights> kWeights = {
    {Weights::kTokensPerStep, "tokens_per_step"}, {Weights::kTokens, "tokens"}, {Weights::kEqual, "equal"}};
const Names<MergeKind> kMerges = {{MergeKind::kRda, "rda"}, {MergeKind::kMean, "mean"}, {MergeKind::kIso, "iso"}};
const Names<OuterKind> kOuters = {{OuterKind::kSgd, "sgd"},
                                  {OuterKind::kNesterov, "nesterov"},
                                  {OuterKind::kAdam, "adam"},
                                  {OuterKind::kDelayedNesterov, "delayed_nesterov"}};
const Names<Anchor> kAnchors = {{Anchor::kLearner, "learner"}, {Anchor::kSyncer, "syncer"}};
const Names<Trigger> kTriggers = {{Trigger::kDue, "due"}, {Trigger::kArrival, "arrival"}};
const Names<StepCounts> kStepCounts = {{StepCounts::kFixed, "fixed"}, {StepCounts::kDylu, "dylu"}};
const Names<Durability> kDurabilities = {{Durability::kAsync, "async"}, {Durability::kMerge, "merge"}};
const Names<Outliers> kOutliers = {{Outliers::kWarn, "warn"}, {Outliers::kRefuse, "refuse"}};
const Names<Preset> kPresets = {{Preset::kNone, "none"},           {Preset::kDecoupled, "decoupled"},
                                {Preset::kStreaming, "streaming"}, {Preset::kDiloco, "diloco"},
                                {Preset::kAsync, "async"},         {Preset::kFinetune, "finetune"},
                                {Preset::kAuto, "auto"}};
const Names<Adopt> kAdopts = {{Adopt::kRebase, "rebase"}, {Adopt::kOverwrite, "overwrite"}, {Adopt::kBlend, "blend"}};
const Names<Rounding> kRoundings = {{Rounding::kNearest, "nearest"}, {Rounding::kStochastic, "stochastic"}};
const Names<bool> kSwitch = {{false, "false"}, {true, "true"}};
const Names<WireDtype> kUplink = {
    {WireDtype::kF32, "f32"}, {WireDtype::kBf16, "bf16"}, {WireDtype::kInt8, "int8"}, {WireDtype::kInt4, "int4"}};
Names<WireDtype> downlink_names() {  // param is not of the wire's own
  Names<WireDtype> names = kUplink;
  names.insert(names.begin() + 2, {WireDtype::kParam, "param"});
  return names;
}
const Names<WireDtype> kDownlink = downlink_names();

template <typename T>
std::string parse_number(const std::string& text, bool bytes, T& out) {
  if constexpr (std::is_integral_v<T>) {
    const auto value = bytes ? parse_size(text) : parse_count(text);
    if (!value || !std::in_range<T>(*value)) {
      return fmt::format("a whole number up to {}{}", std::numeric_limits<T>::max(), bytes ? ", such as 8MiB or 8MB" : ", such as 1000 or 1e6");
    }
    out = static_cast<T>(*value);
  } else {
    const auto value = parse_real(text);
    const auto size = bytes ? parse_size(text) : std::nullopt;
    if (!value && !size) return bytes ? "a number of bytes, such as 1e8 or 100MB" : "a number";
    out = value ? *value : static_cast<T>(*size);
  }
  return "";
}

template <typename T>
Field number(const char* name, T Settings::*member, const char* unit, Range range, const char* help) {
  Field f;
  f.info = {name, std::is_integral_v<T> ? "integer" : "number", unit, "", {}, help, range.text()};
  f.range = range;
  const bool bytes = f.info.unit.starts_with("bytes");
  f.set = [member, bytes](Settings& s, const std::string& text) { return parse_number(text, bytes, s.*member); };
  f.get = [member](const Settings& s) { return fmt::format("{}", s.*member); };
  f.number = [member](const Settings& s) { return static_cast<double>(s.*member); };
  return f;
}

template <typename E>
Field choice(const char* name, E Settings::*member, const Names<E>& names, const char* help) {
  Field f;
  f.info = {name, "choice", "", "", {}, help, ""};
  for (const auto& [value, word] : names) f.info.choices.emplace_back(word);
  f.set = [member, &names, choices = f.info.choices](Settings& s, const std::string& text) {
    const auto found = std::ranges::find(choices, lower_case(trimmed(text)));
    if (found == choices.end()) return fmt::format("one of {}", fmt::join(choices, ", "));
    s.*member = names[static_cast<std::size_t>(found - choices.begin())].first;
    return std::string();
  };
  f.get = [member, &names](const Settings& s) {
    for (const auto& [value, word] : names) {
      if (s.*member == value) return std::string(word);
    }
    return fmt::format("{}", static_cast<int>(s.*member));  // only a cast made this; validate() refuses it
  };
  return f;
}

Field text(const char* name, std::string Settings::*member, const char* help) {
  Field f;
  f.info = {name, "text", "", "", {}, help, ""};
  f.set = [member](Settings& s, const std::string& value) {
    s.*member = value;
    return std::string();
  };
  f.get = [member](const Settings& s) { return s.*member; };
  return f;
}

// Why a setting means nothing in collective mode.
const char* const kEverybody = "every rank is in every merge";
const char* const kUpToDate = "no rank is ever behind another";
const char* const kNoWire = "the process group moves the bytes";
const char* const kTimeout = "the process group has its own timeout";

Range at_least(double low) { return {.low = low}; }
Range between(double low, double high) { return {.low = low, .high = high}; }

std::vector<Field> make_fields() {
  using S = Settings;
  constexpr double kMiB = 1 << 20;
  std::vector<Field> all = {
      choice("preset", &S::preset, kPresets,
             "Supplies the settings that you do not set (docs/reference/settings.md). A stored run keeps its preset, and with it fit, "
             "trust_radius, scale_inner and iso_floor, unless you set them."),
      choice("fit", &S::fit, kSwitch,
             "With preset = auto, the syncer adapts sync_every, both codecs, outer_lr, outer_momentum and iso_gain to the learners and "
             "their links, unless you set them. It needs mode = decoupled and grace = auto.")
          .needs_syncer("the syncer measures the run"),
      number("trust_radius", &S::trust_radius, "", between(0, 1e3),
             "With fit, the bound on the scaled inner and outer steps (docs/design/rule.md). With 0, neither is scaled up.")
          .needs_syncer("the syncer measures the run"),
      choice("scale_inner", &S::scale_inner, kSwitch,
             "With fit, the syncer adapts the inner optimizer's learning rate, momentum and beta2 to the number of learners.")
          .needs_syncer("the syncer measures the run"),
      number("sync_every", &S::sync_every, "steps", at_least(1), "Inner steps between two syncs of one fragment (H)."),
      number("num_fragments", &S::num_fragments, "", between(1, 65536),
             "Number of fragments (P). It is capped at the number of tensors."),
      number("overlap_steps", &S::overlap_steps, "steps", at_least(0),
             "Steps during which a fragment may be in flight (tau). Must be below sync_every."),
      choice("mode", &S::mode, kModes,
             "decoupled: learners never wait, and adopt fragments on arrival. lockstep: learners wait for each due fragment, "
             "as in classic and Streaming DiLoCo."),
      choice("offsets", &S::offsets, kOffsets,
             "Adoption steps in lockstep. staggered: spread over the first sync_every steps. streaming: the first "
             "fragment at sync_every, the others after it."),
      choice("trigger", &S::trigger, kTriggers,
             "due: the syncer's clock opens rounds that collect from all learners. arrival: each learner is merged and answered alone, by "
             "its own step count (Async Local-SGD), which needs grace = none and min_quorum = 1.")
          .needs_syncer(kEverybody),
      choice("step_counts", &S::step_counts, kStepCounts,
             "With trigger = arrival. fixed: every learner makes sync_every steps between its syncs. dylu: sync_every times "
             "its speed over the fastest's, rounded down.")
          .needs_syncer(kEverybody),
      choice("fragmenter", &S::fragmenter, kFragmenters,
             "balanced: fragments of equal size, for which large tensors are split into row ranges. layer: neighbouring layers "
             "together. strided: layers dealt out in turn (Streaming DiLoCo). tensor: tensors dealt out in turn."),
      number("max_inflight", &S::max_inflight, "rounds", at_least(0),
             "Maximum number of open rounds in decoupled mode. 0 derives it from the measured round time.")
          .needs_syncer(kEverybody),
      number("max_tokens", &S::max_tokens, "tokens", at_least(0), "The token budget of the run, summed over all learners. 0: no budget.")
          .needs_syncer("every rank makes the same number of steps"),
      number("min_quorum", &S::min_quorum, "learners", at_least(1), "Contributions needed before a round may be merged (K).")
          .live().needs_syncer(kEverybody),
      choice("grace", &S::grace, kGraces,
             "How long a round waits for the other learners once it has its quorum. auto: while their uploads make progress. adaptive: "
             "as long as the overlap leaves slack. fixed: grace_s. none: not at all.")
          .live().needs_syncer(kEverybody),
      number("grace_gamma", &S::grace_gamma, "", {.low = 0, .high = 1, .low_open = true, .high_open = true},
             "Share of the measured slack that the adaptive grace window uses. With grace = auto, a round waits at least that long.")
          .live().needs_syncer(kEverybody),
      number("grace_s", &S::grace_s, "s", between(0, 86400), "Length of the window with grace = fixed.")
          .live().needs_syncer(kEverybody),
      number("grace_cap_s", &S::grace_cap_s, "s", between(0, 86400),
             "Upper bound of the grace window. 0: none with grace = auto, and one step of the min_quorum-th fastest learner with "
             "grace = adaptive.")
          .live().needs_syncer(kEverybody),
      choice("weights", &S::weights, kWeights,
             "Weight of a contribution. tokens_per_step: tokens squared over steps. tokens: its tokens. equal: one."),
      number("staleness_discount", &S::staleness_discount, "", between(0, 1e6),
             "Weights are divided by 1 + this * the versions a contribution is behind. 0: no discount.")
          .needs_syncer(kUpToDate),
      number("max_staleness", &S::max_staleness, "versions", at_least(0),
             "Contributions that are more versions behind are rejected. 0 means no limit, or 8 with anchor = syncer, which keeps that many "
             "versions of every fragment in memory.")
          .needs_syncer(kUpToDate),
      choice("anchor", &S::anchor, kAnchors,
             "The reference of the pseudo-gradient. learner: the version that the learner last adopted. syncer: the newest version.")
          .needs_syncer(kUpToDate),
      choice("merge", &S::merge, kMerges,
             "How matrices are merged. rda: directions and norms are averaged separately. mean: weighted mean. iso: the singular "
             "values of the weighted mean are replaced by their average (IsoLoCo). 1-D tensors are averaged."),
      text("merge_overrides", &S::merge_overrides,
           "Other rules for some tensors: REGEX=mean, REGEX=rda or REGEX=iso (ECMAScript), separated by semicolons. The first rule that "
           "matches anywhere in the name applies, also to 1-D tensors. The rule of preset = auto comes after yours."),
      number("iso_gain", &S::iso_gain, "", {.low = 0, .high = 1e3, .low_open = true},
             "Factor on the result of the isotropic merge, whose norm is smaller than that of the mean."),
      number("iso_floor", &S::iso_floor, "", {.low = 0, .high = 1e3},
             "The least factor that the isotropic merge, with its gain, may give the largest directions of an update."),
      choice("outer_optimizer", &S::outer_optimizer, kOuters, "The optimizer that the syncer applies to the merged pseudo-gradient."),
      number("outer_lr", &S::outer_lr, "", {.low = 0, .high = 1e3, .low_open = true}, "Learning rate of the outer optimizer.")
          .live(),
      number("outer_momentum", &S::outer_momentum, "", {.low = 0, .high = 1, .high_open = true},
             "Momentum of nesterov and delayed_nesterov, which need one, and beta1 of adam."),
      number("outer_beta2", &S::outer_beta2, "", {.low = 0, .high = 1, .low_open = true, .high_open = true},
             "Beta2 of the outer adam (DiLoCo tried 0.95 and 0.999)."),
      number("outer_epsilon", &S::outer_epsilon, "", {.low = 0, .high = 1e3, .low_open = true},
             "Epsilon of the outer adam; DiLoCo needed 0.1."),
      number("outer_delay", &S::outer_delay, "outer steps", between(1, 65536),
             "delayed_nesterov: outer steps between two updates of the momentum (N); about the number of learners."),
      number("outer_delay_c", &S::outer_delay_c, "", between(0, 1),
             "With delayed_nesterov, the share of the momentum that is applied between two of its updates. It is at most 1 / outer_delay."),
      choice("adopt", &S::adopt, kAdopts,
             "What a learner does with its unmerged updates when new weights arrive. rebase: keeps them on top. overwrite: drops them. "
             "blend: interpolates with blend_alpha."),
      number("blend_alpha", &S::blend_alpha, "", between(0, 1),
             "Weight of the local parameters with adopt = blend. 1: new weights are never taken."),
      number("max_carry_steps", &S::max_carry_steps, "steps", at_least(0),
             "Unmerged updates older than this are dropped. 0 means 4 * sync_every, without a limit for a learner that has missed fewer "
             "than 4 rounds.")
          .needs_syncer(kUpToDate),
      choice("wire_dtype", &S::wire_dtype, kUplink, "Codec of the pseudo-gradients (docs/design/compression.md)."),
      choice("wire_rounding", &S::wire_rounding, kRoundings,
             "Rounding for wire_dtype = bf16. stochastic is unbiased, and gives the same bits for the same contribution."),
      choice("error_feedback", &S::error_feedback, kSwitch,
             "With adopt = overwrite or blend, adds the encoding error of a merged contribution to the next one, which wire_bits below "
             "3 need."),
      choice("downlink_dtype", &S::downlink_dtype, kDownlink,
             "Codec of the new weights. param uses bf16 for bf16 parameters and f32 for all others. With int8 or int4, up-to-date "
             "learners get a delta."),
      number("wire_bits", &S::wire_bits, "bits", between(1, 4), "With wire_dtype = int4, about how many bits a value takes.")
          .needs_syncer(kNoWire),
      number("downlink_bits", &S::downlink_bits, "bits", between(1, 4), "The same for downlink_dtype = int4.").needs_syncer(kNoWire),
      number("chunk_bytes", &S::chunk_bytes, "bytes", between(64, 64 * kMiB), "Size of the pieces fragments are sent in.")
          .needs_syncer(kNoWire),
      number("credit_window_bytes", &S::credit_window_bytes, "bytes", at_least(64), "Bytes that may be in flight on one lane.")
          .needs_syncer(kNoWire),
      number("lanes", &S::lanes, "", between(1, 16),
             "Connections over which a learner, or each shard of an island, spreads a transfer. More than 1 helps on long, fast and "
             "lossy links.")
          .needs_syncer(kNoWire),
      number("payload_memory_bytes", &S::payload_memory_bytes, "bytes", at_least(0),
             "Syncer: bound on the contributions held in memory. 0: half of the machine's memory, or of a lower cgroup limit.")
          .needs_syncer(kNoWire),
      number("bandwidth_cap_bytes_per_s", &S::bandwidth_cap_bytes_per_s, "bytes/s", at_least(0),
             "Limit on the syncer's total bulk traffic, in each direction. 0: no limit.")
          .live().needs_syncer(kNoWire),
      number("max_full_transfers", &S::max_full_transfers, "learners", at_least(1),
             "Number of joining learners that may download the whole model at once.")
          .live().needs_syncer(kNoWire),
      number("staging_bytes", &S::staging_bytes, "bytes", at_least(0),
             "Limit on a learner's staged copies. 0: as much as the schedule needs.")
          .needs_syncer(kNoWire),
      number("device_buffer_bytes", &S::device_buffer_bytes, "bytes", at_least(kMiB),
             "Size of a GPU learner's ring buffers. The fragments of one step should fit, at 4 bytes a parameter. If it is not set, a "
             "learner with a syncer takes 0.6 bytes for each parameter of its rank where that is more."),
      number("staging_threads", &S::staging_threads, "threads", between(1, 256),
             "Learner: threads that copy and adopt at a step boundary, the training thread among them. If it is not set, a GPU learner "
             "with a syncer takes half of its rank's cores, and at most 8."),
      choice("durability", &S::durability, kDurabilities,
             "async: versions are stored in the background. merge: a version is stored before any learner has it, and rounds wait for "
             "the disk."),
      number("keep_versions", &S::keep_versions, "versions", between(1, 1000),
             "Stored versions of each fragment. An older one is used if the newest is damaged."),
      number("max_learners", &S::max_learners, "learners", between(1, 65536), "More learners are refused. An island counts as one.")
          .needs_syncer(kEverybody),
      number("max_bad_payloads", &S::max_bad_payloads, "", at_least(1),
             "Number of invalid contributions (NaN, infinity, too large) after which a learner is ejected."),
      number("max_norm_ratio", &S::max_norm_ratio, "", at_least(0),
             "A contribution is refused if its norm is more than this times the usual one (docs/reference/faults.md). 0: any finite "
             "value will do.")
          .live().needs_syncer(kEverybody),
      choice("outliers", &S::outliers, kOutliers,
             "Whether a contribution whose norm is several times the others' is refused, and a learner whose loss stays several times "
             "theirs is ejected. Either way, a warning names the learner.")
          .live().needs_syncer(kEverybody),
      number("max_tokens_per_step", &S::max_tokens_per_step, "tokens", at_least(1),
             "A step with more tokens is refused. With the default, steps are also compared with those of the run so far.")
          .live().needs_syncer(kEverybody),
      number("readmit_after_s", &S::readmit_after_s, "s", at_least(0),
             "How long an ejected learner's id is refused. 0: it may rejoin as soon as it is restarted.")
          .needs_syncer(kEverybody),
      number("heartbeat_interval_s", &S::heartbeat_interval_s, "s", {.low = 0, .high = 3600, .low_open = true},
             "Time between two heartbeats.")
          .needs_syncer(kTimeout),
      number("heartbeat_timeout_s", &S::heartbeat_timeout_s, "s", {.low = 0, .high = 86400, .low_open = true},
             "Silence after which a peer counts as gone. At least twice heartbeat_interval_s.")
          .needs_syncer(kTimeout),
      text("run_id", &S::run_id,
           "Name of the run, which learners must match. If it is empty, any name is accepted. "
           "In a launch with --listen, learners must match the timeline instead.")
          .needs_syncer("the launcher names the run"),
  };
  const Settings defaults;
  for (auto& f : all) f.info.default_value = f.get(defaults);
  return all;
}

}  // namespace

bool Range::contains(double value) const {
  return std::isfinite(value) && (low_open ? value > low : value >= low) && (high_open ? value < high : value <= high);
}

std::string Range::text() const {
  std::string out;
  if (std::isfinite(low)) out = fmt::format("{} {}", low_open ? "above" : "at least", low);
  if (std::isfinite(high)) out += fmt::format("{}{} {}", out.empty() ? "" : " and ", high_open ? "below" : "at most", high);
  return out;
}

const std::vector<Field>& fields() {
  static const std::vector<Field> all = make_fields();
  return all;
}

}  // namespace diloco::detail
