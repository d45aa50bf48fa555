#include "diloco/base/settings_fields.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <charconv>
#include <cmath>
#include <string_view>
#include <type_traits>

namespace diloco::detail {
namespace {

template <typename E>
struct Named {
  E value;
  const char* name;
};
template <typename E>
using Names = std::vector<Named<E>>;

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
const Names<Preset> kPresets = {{Preset::kNone, "none"},           {Preset::kDecoupled, "decoupled"},
                                {Preset::kStreaming, "streaming"}, {Preset::kDiloco, "diloco"},
                                {Preset::kAsync, "async"},         {Preset::kFinetune, "finetune"},
                                {Preset::kPretrain, "pretrain"}};
const Names<Adopt> kAdopts = {{Adopt::kRebase, "rebase"}, {Adopt::kOverwrite, "overwrite"}, {Adopt::kBlend, "blend"}};
const Names<Rounding> kRoundings = {{Rounding::kNearest, "nearest"}, {Rounding::kStochastic, "stochastic"}};
const Names<bool> kSwitch = {{false, "false"}, {true, "true"}};
const Names<WireDtype> kUplink = {{WireDtype::kF32, "f32"},     {WireDtype::kBf16, "bf16"}, {WireDtype::kInt8, "int8"},
                                  {WireDtype::kInt4, "int4"},   {WireDtype::kInt2, "int2"}, {WireDtype::kSign1, "sign1"},
                                  {WireDtype::kE3m0, "e3m0"},   {WireDtype::kTopK, "topk"}};
Names<WireDtype> downlink_names() {  // param is not of the wire's own
  Names<WireDtype> names = kUplink;
  names.insert(names.begin() + 2, {WireDtype::kParam, "param"});
  return names;
}
const Names<WireDtype> kDownlink = downlink_names();

template <typename T>
std::string parse_number(const std::string& text, T& out) {
  T value{};
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  if (error == std::errc() && end == text.data() + text.size()) {
    out = value;
    return "";
  }
  if constexpr (std::is_integral_v<T>) return fmt::format("a whole number up to {}", std::numeric_limits<T>::max());
  return "a number";
}

template <typename T>
Field number(const char* name, T Settings::*member, const char* unit, Range range, const char* help) {
  Field f;
  f.info = {name, std::is_integral_v<T> ? "integer" : "number", unit, "", {}, help, range.text()};
  f.range = range;
  f.set = [member](Settings& s, const std::string& text) { return parse_number(text, s.*member); };
  f.get = [member](const Settings& s) { return fmt::format("{}", s.*member); };
  f.number = [member](const Settings& s) { return static_cast<double>(s.*member); };
  return f;
}

template <typename E>
Field choice(const char* name, E Settings::*member, const Names<E>& names, const char* help) {
  Field f;
  f.info = {name, "choice", "", "", {}, help, ""};
  for (const auto& n : names) f.info.choices.emplace_back(n.name);
  f.set = [member, &names, choices = f.info.choices](Settings& s, const std::string& text) {
    for (const auto& n : names) {
      if (text == n.name) {
        s.*member = n.value;
        return std::string();
      }
    }
    return fmt::format("one of {}", fmt::join(choices, ", "));
  };
  f.get = [member, &names](const Settings& s) {
    for (const auto& n : names) {
      if (s.*member == n.value) return std::string(n.name);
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
             "A recipe for all settings that are not given: pretrain for training from scratch, finetune, or that of a paper. "
             "docs/reference/settings.md has the table."),
      number("sync_every", &S::sync_every, "steps", at_least(1), "Inner steps between two syncs of one fragment (H)."),
      number("num_fragments", &S::num_fragments, "", between(1, 65536),
             "Parts the model is synced in (P). At most as many as there are tensors are used."),
      number("overlap_steps", &S::overlap_steps, "steps", at_least(0),
             "Steps a fragment may be under way while training goes on (tau). Must be below sync_every."),
      choice("mode", &S::mode, kModes,
             "decoupled: nobody waits, fragments are adopted on arrival. lockstep: learners wait for each due fragment, "
             "as in classic and Streaming DiLoCo."),
      choice("offsets", &S::offsets, kOffsets,
             "Adoption steps in lockstep. staggered: spread over the first sync_every steps. streaming: the first "
             "fragment at sync_every, the others after it."),
      choice("trigger", &S::trigger, kTriggers,
             "due: the syncer's clock opens rounds that collect from all learners. arrival: each learner by its own step "
             "count, merged alone and answered alone (Async Local-SGD); needs grace = none and min_quorum = 1.")
          .needs_syncer(kEverybody),
      choice("step_counts", &S::step_counts, kStepCounts,
             "With trigger = arrival. fixed: every learner makes sync_every steps between its syncs. dylu: sync_every times "
             "its speed over the fastest's, rounded down.")
          .needs_syncer(kEverybody),
      choice("fragmenter", &S::fragmenter, kFragmenters,
             "balanced: fragments of equal size, for which large tensors are split into row ranges. layer: neighbouring layers "
             "together. strided: layers dealt out in turn (Streaming DiLoCo). tensor: tensors dealt out in turn."),
      number("max_inflight", &S::max_inflight, "rounds", at_least(0),
             "With mode = decoupled: rounds open at a time. 0: as many as the measured round time asks for. In lockstep all "
             "that are due.")
          .needs_syncer(kEverybody),
      number("max_tokens", &S::max_tokens, "tokens", at_least(0),
             "The token budget of the run, summed over all learners. optimizer.progress and optimizer.finished follow it, and "
             "at its end all learners get the same final model. 0: no budget.")
          .needs_syncer("every rank makes the same number of steps"),
      number("min_quorum", &S::min_quorum, "learners", at_least(1),
             "Contributions needed before a round may be merged (K). With fewer learners the syncer waits and says so.")
          .live().needs_syncer(kEverybody),
      choice("grace", &S::grace, kGraces,
             "How long a round waits for the other learners once it has its quorum. auto: while their uploads make progress; "
             "rounds also open only as fast as the links carry them, and an incomplete round takes a shorter step. adaptive: as "
             "long as the overlap leaves slack (equation 3 of the paper). fixed: grace_s. none: not at all.")
          .live().needs_syncer(kEverybody),
      number("grace_gamma", &S::grace_gamma, "", {.low = 0, .high = 1, .low_open = true, .high_open = true},
             "Share of the measured slack that the adaptive grace window uses. With grace = auto that window is the least wait.")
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
             "Contributions further behind are refused. 0: none is; with anchor = syncer, which keeps so many versions of "
             "every fragment in memory, 8.")
          .needs_syncer(kUpToDate),
      choice("anchor", &S::anchor, kAnchors,
             "What a contribution is a change against. learner: the version the learner last adopted. syncer: the newest "
             "version, as in Decoupled DiLoCo; the same for a learner that is up to date.")
          .needs_syncer(kUpToDate),
      choice("merge", &S::merge, kMerges,
             "How matrices are merged. rda: directions and norms are averaged apart. mean: weighted mean. iso: the singular "
             "values of the weighted mean are replaced by their average (IsoLoCo). 1-D tensors are averaged."),
      text("merge_overrides", &S::merge_overrides,
           "Other rules for some tensors: REGEX=mean, REGEX=rda or REGEX=iso (ECMAScript), separated by semicolons. The first "
           "one that matches the name anywhere holds, for 1-D tensors too. The rule of preset = pretrain still follows yours."),
      number("iso_gain", &S::iso_gain, "", {.low = 0, .high = 1e3, .low_open = true},
             "Factor on the result of the isotropic merge, which is shorter than the mean. Tensors with that merge have the outer "
             "learning rate outer_lr * iso_gain."),
      choice("outer_optimizer", &S::outer_optimizer, kOuters, "Optimizer the syncer applies to the merged change."),
      number("outer_lr", &S::outer_lr, "", {.low = 0, .high = 1e3, .low_open = true}, "Learning rate of the outer optimizer.")
          .live(),
      number("outer_momentum", &S::outer_momentum, "", {.low = 0, .high = 1, .high_open = true},
             "Momentum of nesterov and delayed_nesterov, which need one (0.9 in the DiLoCo papers); beta1 of adam; sgd has "
             "none."),
      number("outer_beta2", &S::outer_beta2, "", {.low = 0, .high = 1, .low_open = true, .high_open = true},
             "adam: decay of the squared change (DiLoCo tried 0.95 and 0.999)."),
      number("outer_epsilon", &S::outer_epsilon, "", {.low = 0, .high = 1e3, .low_open = true},
             "adam: added to the root of the squared change; DiLoCo needed 0.1."),
      number("outer_delay", &S::outer_delay, "outer steps", between(1, 65536),
             "delayed_nesterov: outer steps between two updates of the momentum (N); about the number of learners."),
      number("outer_delay_c", &S::outer_delay_c, "", between(0, 1),
             "delayed_nesterov: share of the momentum applied in the outer steps between; at most 1 / outer_delay."),
      choice("adopt", &S::adopt, kAdopts,
             "What a learner does with its work since it sent. rebase: keeps it on top of the new weights. overwrite: "
             "drops it. blend: keeps the share blend_alpha of its distance."),
      number("blend_alpha", &S::blend_alpha, "", between(0, 1),
             "Weight of the local parameters with adopt = blend. 1: new weights are never taken."),
      number("max_carry_steps", &S::max_carry_steps, "steps", at_least(0),
             "Unmerged work older than this is dropped. 0: 4 * sync_every, except for a learner that was in the last round.")
          .needs_syncer(kUpToDate),
      choice("wire_dtype", &S::wire_dtype, kUplink,
             "Element type of contributions; 1-D tensors always travel as f32. int8, int4, int2, sign1, e3m0: so many bits and a "
             "scale for 128 elements. topk: the largest 127 of each 4096. With adopt = rebase what they leave out stays "
             "with the learner; else see error_feedback."),
      choice("wire_rounding", &S::wire_rounding, kRoundings,
             "With wire_dtype = bf16. stochastic: up or down at random, right on average; the same bits for the same "
             "contribution."),
      choice("error_feedback", &S::error_feedback, kSwitch,
             "With adopt = overwrite or blend. true: what wire_dtype leaves out of a merged contribution is added to the next "
             "one; 4 bytes per parameter for it and for every copy of a fragment. int2, sign1 and topk need it there."),
      choice("downlink_dtype", &S::downlink_dtype, kDownlink,
             "Element type of new weights. param: bf16 for parameters in bf16, f32 for all others. int8, int4, int2, sign1, e3m0, topk "
             "(see wire_dtype): learners that are up to date are sent the change since the version before, all others the whole "
             "in f32. What a change leaves out is in the next one. Costs the syncer 4 bytes per parameter."),
      number("chunk_bytes", &S::chunk_bytes, "bytes", between(64, 64 * kMiB), "Size of the pieces fragments are sent in.")
          .needs_syncer(kNoWire),
      number("credit_window_bytes", &S::credit_window_bytes, "bytes", at_least(64),
             "Bytes a receiver lets a sender have under way on one lane. All lanes together should cover bandwidth times round "
             "trip.")
          .needs_syncer(kNoWire),
      number("lanes", &S::lanes, "", between(1, 16),
             "Connections of a learner over which the chunks of a transfer are spread. More than 1 pays on links that are "
             "long, fast and lossy. Every rank of an island that holds a part of the model has so many.")
          .needs_syncer(kNoWire),
      number("payload_memory_bytes", &S::payload_memory_bytes, "bytes", at_least(0),
             "Syncer: bound on the contributions held in memory. 0: half of the machine's memory.")
          .needs_syncer(kNoWire),
      number("bandwidth_cap_bytes_per_s", &S::bandwidth_cap_bytes_per_s, "bytes/s", at_least(0),
             "Syncer: what it sends to all learners together, and as much what it lets them send. 0: no bound.")
          .live().needs_syncer(kNoWire),
      number("max_full_transfers", &S::max_full_transfers, "learners", at_least(1),
             "Syncer: so many learners that join or return are sent the model at a time; the others wait their turn.")
          .live().needs_syncer(kNoWire),
      number("staging_bytes", &S::staging_bytes, "bytes", at_least(0),
             "Learner: bound on the copies kept ready to be sent. 0: what the schedule asks for.")
          .needs_syncer(kNoWire),
      number("device_buffer_bytes", &S::device_buffer_bytes, "bytes", at_least(kMiB),
             "Learner on a GPU: the device memory, and the pinned host memory, through which fragments pass. Training waits only if "
             "the fragments of one step need more, at 4 bytes a parameter."),
      number("staging_threads", &S::staging_threads, "threads", between(1, 256),
             "Learner: threads that copy and adopt at a step boundary, the training thread among them."),
      choice("durability", &S::durability, kDurabilities,
             "With --state-dir. async: versions are stored while training goes on; what a killed syncer had not stored comes back "
             "from the learners. merge: a version is stored before any learner has it, and rounds wait for the disk."),
      number("keep_versions", &S::keep_versions, "versions", between(1, 1000),
             "With --state-dir: versions kept of each fragment. The one before is there in case the disk damages the newest."),
      number("max_learners", &S::max_learners, "learners", between(1, 65536), "Learners beyond this number are refused.")
          .needs_syncer(kEverybody),
      number("max_bad_payloads", &S::max_bad_payloads, "", at_least(1),
             "Contributions that make no sense (NaN, infinity, too large) after which a learner is sent away."),
      number("max_norm_ratio", &S::max_norm_ratio, "", at_least(0),
             "A contribution is refused if its norm is more than this times the median of the last ones merged into its "
             "fragment. 0: any finite norm will do.")
          .live().needs_syncer(kEverybody),
      number("max_tokens_per_step", &S::max_tokens_per_step, "tokens", at_least(1),
             "A contribution that claims more is refused: tokens are its weight in a merge. The default is far above any batch.")
          .live().needs_syncer(kEverybody),
      number("readmit_after_s", &S::readmit_after_s, "s", at_least(0),
             "How long nobody may join under the name of a learner that was sent away. 0: its next life may at once.")
          .needs_syncer(kEverybody),
      number("heartbeat_interval_s", &S::heartbeat_interval_s, "s", {.low = 0, .high = 3600, .low_open = true},
             "Time between two heartbeats.")
          .needs_syncer(kTimeout),
      number("heartbeat_timeout_s", &S::heartbeat_timeout_s, "s", {.low = 0, .high = 86400, .low_open = true},
             "Silence after which a peer counts as gone. At least twice heartbeat_interval_s.")
          .needs_syncer(kTimeout),
      text("run_id", &S::run_id, "Name of the run: learners must give the same. Empty: any learner is welcome.")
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
