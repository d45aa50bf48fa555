#include "diloco/replay/replay.h"

#include <fmt/format.h>

#include <algorithm>
#include <cmath>
#include <nlohmann/json.hpp>
#include <tuple>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"
#include "diloco/codec/codec.h"
#include "diloco/codec/retired.h"
#include "diloco/merge/arrival_screen.h"
#include "diloco/core/saved_run.h"
#include "diloco/merge/init_fragment.h"
#include "diloco/replay/captured.h"

namespace diloco {

namespace {

// Logs of 0.5.0 and before call a payload narrow if it has int2 where the settings say int4.
PayloadLayout in_int2(const PayloadLayout& layout) { return with_retired(Codec::kRetiredInt2, layout); }

// The library would convert any number, also one that does not fit.
template <class T = std::uint64_t>
T count_of(const nlohmann::json& number) {
  if (number.is_number_unsigned() && std::in_range<T>(number.get<std::uint64_t>())) return number.get<T>();
  throw ConfigError("expected a count, got " + (number.is_number() ? number.dump() : number.type_name()));
}

}  // namespace

struct Replay::Line {
  nlohmann::json json;

  template <class T>
  T get(const char* key) const {
    if constexpr (std::is_integral_v<T>) return count_of<T>(json.at(key));
    else return json.at(key).get<T>();
  }
  Version version(const char* key = "version") const { return version_of(json.at(key)); }
  static Version version_of(const nlohmann::json& pair) { return {count_of(pair.at(0)), count_of(pair.at(1))}; }
};

namespace {

using Kind = Replayed::Kind;

std::string hex(std::uint64_t checksum) { return fmt::format("{:016x}", checksum); }
std::uint64_t from_hex(const std::string& text) { return std::stoull(text, nullptr, 16); }

Replayed differs(const std::string& what, const std::string& expected, const std::string& got) {
  return {Kind::kDiffers, fmt::format("{}: the log says {}, the replay has {}", what, expected, got), {}};
}

// Of the state that a line tells of, against this one's.
Replayed compare(const nlohmann::json& line, const FragmentState& state) {
  if (const auto theta = hex(checksum(state.theta->bytes())); line.at("theta") != theta) {
    return differs("checksum of the weights", line.at("theta"), theta);
  }
  const std::string outer = state.outer_state ? hex(checksum(state.outer_state->bytes())) : "none";
  if (const auto said = line.value("outer_state", "none"); said != outer) return differs("checksum of the outer state", said, outer);
  return {Kind::kSame, "", {}};
}

double dot(const std::vector<float>& a, const std::vector<float>& b) {
  double sum = 0.0;
  for (std::size_t i = 0; i < a.size(); ++i) sum += static_cast<double>(a[i]) * b[i];
  return sum;
}

}  // namespace

Replay::Replay(std::string capture, unsigned threads)
    : capture_(std::move(capture)), workers_(threads > 1 ? std::make_unique<Workers>(threads) : nullptr) {}

Replayed Replay::take(const std::string& text, bool cosines) {
  std::string event = "unknown";
  try {
    const Line line{nlohmann::json::parse(text)};
    event = line.get<std::string>("event");
    if (event == "start") begin_life(line);
    if (event == "epoch") begin_epoch(line.get<std::uint64_t>("epoch"));
    if (event == "forget") forget_model();
    if (event == "plan") take_plan(line);
    if (event == "parts") take_parts(line);
    if (event == "rounded") take_rounding(line);
    if (event == "init") return take_init(line);
    if (event == "merge") return take_merge(line, cosines);
    return {};
  } catch (const std::exception& error) {
    throw ConfigError(fmt::format("a line of event '{}' is not as this version's syncer writes it: {}", event, error.what()));
  }
}

// Of the syncer: whatever the one before had is gone.
void Replay::begin_life(const Line& line) {
  sharded_ = line.json.contains("shard");
  for (FragmentId p = 0; sharded_ && p < fragments_.size(); ++p) {
    if (fragments_[p].state) of_other_lives_[p] = fragments_[p].state;
  }
  auto logged = line.get<SettingTexts>("settings");
  settings_ = Settings::from_map(migrated_settings(logged));
  retired_up_ = retired_codec(logged["wire_dtype"]);
  retired_down_ = retired_codec(logged["downlink_dtype"]);
  settings_.given.clear();  // A log lists every setting, also those that the run did not use.
  settings_.validate();
  iso_version_ = line.json.contains("iso_version") ? IsoVersion{line.get<int>("iso_version")} : IsoVersion::kNewtonSchulz;
  if (iso_version_ < IsoVersion::kNewtonSchulz || iso_version_ > IsoVersion::kCurrent) {
    throw ConfigError(fmt::format("expected an iso_version from 1 to {}, got {}; replay the log with the release that wrote it",
                                  static_cast<int>(IsoVersion::kCurrent), static_cast<int>(iso_version_)));
  }
  forget_model();
}

void Replay::forget_model() {
  layout_ = {};
  plan_ = {};
  fragments_.clear();
  parts_.clear();
}

// As the core does it: versions go on under another name, and nothing that started from earlier ones is merged any more.
void Replay::begin_epoch(std::uint64_t epoch) {
  epoch_ = epoch;
  for (Held& fragment : fragments_) {
    fragment.retained.clear();
    if (fragment.state) fragment.state = in_epoch(*fragment.state, epoch);
  }
}

// The first one of a life, or that of a model that has grown: what was there stays.
void Replay::take_plan(const Line& line) {
  Layout layout;
  std::map<std::string, std::uint32_t> index;
  for (const auto& tensor : line.json.at("layout")) {
    index[tensor.at("name")] = static_cast<std::uint32_t>(layout.tensors.size());
    std::vector<std::int64_t> shape;
    for (const auto& size : tensor.at("shape")) shape.push_back(count_of<std::int64_t>(size));
    layout.tensors.push_back({tensor.at("name"), shape, dtype_of(tensor.at("dtype")), tensor.at("aliases"), tensor.contains("buffer"),
                              tensor.value("buffer", "")});
  }
  layout.fixed = line.json.value("fixed", FixedTensors{});
  check_layout(layout);
  Plan plan;
  std::uint32_t shards = 1;
  for (const auto& fragment : line.json.at("fragments")) {
    Fragment& next = plan.fragments.emplace_back();
    for (const auto& name : fragment.at("tensors")) next.tensors.push_back(index.at(name));
    const auto ranges = fragment.value("rows", nlohmann::json::object());
    for (const auto& [name, rows] : ranges.items()) {
      next.rows[index.at(name)] = {count_of<std::int64_t>(rows.at(0)), count_of<std::int64_t>(rows.at(1))};
    }
    next.numel = count_of(fragment.at("numel"));
    next.shard = count_of<std::uint32_t>(fragment.at("shard"));
    shards = std::max(shards, next.shard + 1);
  }
  check_plan(plan, layout, shards);
  for (FragmentId p = 0; p < plan_.size(); ++p) {
    if (!fragments_[p].state || (p < plan.size() && plan.fragments[p] == plan_.fragments[p])) continue;
    throw ConfigError(fmt::format("it changes fragment {}, which has weights", p));
  }
  layout_ = std::move(layout);
  plan_ = std::move(plan);
  fragments_.resize(plan_.size());
  for (FragmentId p = 0; p < plan_.size(); ++p) {
    if (!fragments_[p].state) fragments_[p] = {fragment_format(layout_, plan_, p, settings_), nullptr, nullptr, {}};
  }
}

void Replay::take_parts(const Line& line) {
  std::vector<Part> parts;
  for (const auto& boxes : line.json.at("parts")) {
    Part& part = parts.emplace_back();
    for (const auto& box : boxes) part.push_back(box.empty() ? Box{{}, {}, true} : Box{box.at(0), box.at(1), false});
  }
  Layout own = layout_;  // without what the run has added since the island was made
  own.tensors.resize(std::min(parts.at(0).size(), own.tensors.size()));
  if (const std::string fault = parts_fault(own, parts); !fault.empty()) throw ConfigError(fault);
  parts_[line.get<std::string>("incarnation")] = std::move(parts);
}

void Replay::take_rounding(const Line& line) {
  Held& fragment = held_of(line);
  if (!fragment.state) return;
  if (auto rounded = rounded_to_image(*fragment.state, fragment.format.image_layout, fragment.image)) fragment.state = std::move(rounded);
}

Replay::Held& Replay::held_of(const Line& line) {
  const auto p = line.get<FragmentId>("fragment");
  if (p >= fragments_.size()) throw ConfigError(fmt::format("fragment {} of a plan of {}", p, fragments_.size()));
  return fragments_[p];
}

void Replay::start_from(FragmentId p, std::shared_ptr<const FragmentState> state, ConstBufferPtr image) {
  Held& fragment = fragments_.at(p);
  fragment.state = std::move(state);
  fragment.image = std::move(image);
}

Replayed Replay::take_init(const Line& line) {
  Held& fragment = held_of(line);
  fragment.state = nullptr;
  auto first = std::make_shared<FragmentState>();
  if (line.json.contains("outer_steps")) first->outer_steps = line.get<std::uint64_t>("outer_steps");
  InitJob job;
  job.in = fragment.format.anchor;
  job.out = fragment.format.image_layout;
  job.outer = outer_options(settings_);
  job.version = line.version();
  for (const auto& [name, values, floats] : {std::tuple{"theta", &first->theta, std::uint64_t{1}},
                                             std::tuple{"outer_state", &first->outer_state, outer_state_floats(job.outer)}}) {
    if (floats == 0) continue;
    const Captured captured = read_captured(capture_, from_hex(line.get<std::string>(name)));
    if (!captured.bytes) return {Kind::kNotCaptured, captured.trouble, {}};
    if (const std::uint64_t bytes = floats * job.in.numel * sizeof(float); captured.bytes->size() != bytes) {
      return differs(fmt::format("bytes of the first {}", name), std::to_string(bytes), std::to_string(captured.bytes->size()));
    }
    *values = captured.bytes;
  }
  job.saved = std::move(first);
  InitResult result = run_init(job, buffers_);
  if (!result.finite) return differs("first weights", "finite ones", "NaN or Inf");
  start_from(line.get<FragmentId>("fragment"), result.state, result.image.bytes);
  return compare(line.json, *fragment.state);
}

Replayed Replay::take_merge(const Line& line, bool cosines) {
  Held& fragment = held_of(line);
  if (!fragment.state) return {Kind::kNotCaptured, "the version before it is not known", {}};
  const Version before = fragment.state->version;
  MergeJob job = merge_job(settings_, fragment.format, fragment.state, fragment.image);
  if (retired_up_) job.in = with_retired(*retired_up_, job.in);
  if (retired_down_) job.change = with_retired(*retired_down_, job.change);
  job.next_version = {epoch_, before.n + 1};
  job.outer.lr = line.json.value("outer_lr", job.outer.lr);
  job.iso = iso_plan(layout_, job.in, settings_, iso_version_);
  job.outer.momentum = line.json.value("outer_momentum", job.outer.momentum);
  job.iso.gain = line.json.value("iso_gain", job.iso.gain);
  job.iso.floor = line.json.value("iso_floor", job.iso.floor);
  job.iso.table_gain = line.json.value("table_gain", job.iso.table_gain);
  job.iso.table_floor = line.json.value("table_floor", job.iso.table_floor);
  job.lookahead = line.json.value("lookahead", 0.0f);
  job.retraction = line.json.value("retraction", 0.0f);
  if (line.json.value("narrow", false)) job.change = in_int2(job.change);
  job.coarseness = std::min(line.json.value("coarseness", kernels::Coarseness{0}), kernels::kMostCoarseness);
  job.share = line.json.value("share", 1.0);
  if (job.shadow && line.json.value("half", false)) job.half = fragment.format.half_layout;
  job.as_sent = line.json.value("as_sent", false);
  if (const Version said = line.version(); said != job.next_version) {
    return differs("version (lines are missing if the log's is later)", to_string(said), to_string(job.next_version));
  }
  std::vector<double> weights;
  for (const auto& member : line.json.at("members")) {
    Captured payload = read_captured(capture_, from_hex(member.at("payload")));
    if (!payload.bytes) {
      fragment.state = nullptr;
      return {Kind::kNotCaptured, payload.trouble, {}};
    }
    const auto narrow = member.value("narrow", false) ? std::make_shared<const PayloadLayout>(in_int2(job.in)) : nullptr;
    const PayloadLayout& in = narrow ? *narrow : job.in;
    std::shared_ptr<const PartedLayout> parted;
    if (member.value("parted", false)) {
      const std::vector<Part>& parts = parts_.at(member.at("incarnation"));
      parted = std::make_shared<PartedLayout>(layout_, in, parts, owners(parts));
    }
    if (const std::uint64_t bytes = parted ? parted->bytes() : in.bytes; payload.bytes->size() != bytes) {
      return differs("bytes of a contribution", std::to_string(bytes), std::to_string(payload.bytes->size()));
    }
    const Version base = Line::version_of(member.at("base"));
    weights.push_back(member.value("discount", 1.0) *
                      member_weight(settings_, count_of(member.at("to")) - count_of(member.at("from")),
                                    count_of(member.at("steps")), base, before));
    const auto image = fragment.retained.find(base);
    std::vector<double> norms = (parted ? ArrivalScreen(*parted) : ArrivalScreen(in)).finish(payload.bytes->data()).norms;
    job.members.push_back({member.at("learner"), std::move(payload.bytes), weights.back(), std::move(norms),
                           image == fragment.retained.end() ? nullptr : image->second, parted, narrow});
  }
  if (job.members.empty()) throw ConfigError("a merge without members");
  normalise(weights);
  for (std::size_t i = 0; i < weights.size(); ++i) {
    const double said = line.json["members"][i].at("weight");
    if (said != weights[i]) {
      return differs(fmt::format("weight of learner '{}'", job.members[i].learner), fmt::format("{}", said), fmt::format("{}", weights[i]));
    }
  }
  MergeResult result = run_merge(job, buffers_, parallel());
  if (!result.ok) return differs("weights", "finite ones", "NaN or Inf");
  Replayed out = compare(line.json, *result.next);
  if (cosines) out.cosines = cosines_of(std::move(job));
  if (settings_.anchor == Anchor::kSyncer) {
    fragment.retained[before] = fragment.image;
    // What came just in time may still have waited for a merge that was under way.
    const std::uint64_t most_behind = settings_.staleness_limit() + 2;
    std::erase_if(fragment.retained, [&](const auto& entry) { return entry.first.n + most_behind < before.n + 1; });
  }
  start_from(line.get<FragmentId>("fragment"), result.next, result.image.bytes);
  return out;
}

// With the merged gradient, which is what an outer step of length 1 without momentum takes away.
std::vector<double> Replay::cosines_of(MergeJob job) const {
  job.outer = {};
  job.shadow = nullptr;
  const MergeResult result = run_merge(job);
  if (!result.ok) return std::vector<double>(job.members.size(), 0.0);
  const float *before = job.previous->theta->f32(), *after = result.next->theta->f32();
  std::vector<float> merged(job.in.numel), one(job.in.numel);
  std::transform(before, before + job.in.numel, after, merged.begin(), std::minus<>());
  std::vector<double> cosines;
  for (const MergeMember& member : job.members) {
    if (!member.parted) decode_payload(job.layout_of(member), member.payload->data(), one.data());
    for (std::size_t i = 0; member.parted && i < job.in.segments.size(); ++i) {
      member.parted->decode(member.payload->data(), i, 0, job.in.segments[i].numel, one.data() + job.in.segments[i].element_offset);
    }
    for (const Segment& segment : job.in.segments) {
      if (!segment.buffer) continue;
      for (float* values : {one.data(), merged.data()}) std::fill_n(values + segment.element_offset, segment.numel, 0.0f);
    }
    const double norms = std::sqrt(dot(one, one) * dot(merged, merged));
    cosines.push_back(norms > 0.0 ? dot(one, merged) / norms : 0.0);
  }
  return cosines;
}

Parallel Replay::parallel() {
  if (!workers_) return serially;
  return [this](std::size_t count, const std::function<void(std::size_t)>& body) { workers_->parallel(count, body); };
}

std::vector<std::vector<float>> Replay::weights() const {
  std::vector<std::shared_ptr<const FragmentState>> states;
  for (FragmentId p = 0; p < fragments_.size(); ++p) {
    const bool own = fragments_[p].state || !sharded_ || !of_other_lives_.contains(p);
    states.push_back(own ? fragments_[p].state : of_other_lives_.at(p));
  }
  return weights_by_tensor(layout_, plan_, states);
}

}  // namespace diloco
