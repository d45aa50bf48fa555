// The messages of a running session: STEP, HEARTBEAT, ARM, PULL, BEGIN and VERDICT.
#include <algorithm>
#include <cmath>
#include <limits>
#include <set>

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

std::vector<FragmentId> read_fragments(const Map& map, const char* key) {
  std::set<FragmentId> seen;
  std::vector<FragmentId> out;
  map.each(key, [&](const Value& v, const std::string& what) {
    const std::uint64_t id = as_uint(v, what, std::numeric_limits<FragmentId>::max());
    if (!seen.insert(static_cast<FragmentId>(id)).second) {
      throw Refused(what + " names fragment " + std::to_string(id) + " twice");
    }
    out.push_back(static_cast<FragmentId>(id));
  });
  return out;
}

json merged_json(const MergedTable& merged) {
  json list = json::array();
  for (const auto& [incarnation, to] : merged) list.push_back(json::array({incarnation, to}));
  return list;
}

MergedTable read_merged(const Map& map, const char* key) {
  MergedTable out;
  std::set<Incarnation> seen;
  if (const std::size_t rows = map.list(key).size(); rows > kMaxIncarnations) {
    throw Refused(map.name(key) + " has " + std::to_string(rows) + " rows, at most " + std::to_string(kMaxIncarnations) +
                  " are allowed: one per incarnation that was ever merged");
  }
  map.each(key, [&](const Value& value, const std::string& what) {
    const auto row = as_tuple(value, what, 2, "[incarnation, merged_to]");
    const Incarnation incarnation = as_uint(row[0], what);
    if (incarnation == 0) throw Refused(what + " names incarnation 0");
    if (!seen.insert(incarnation).second) throw Refused(what + " repeats an incarnation");
    out.emplace_back(incarnation, as_uint(row[1], what));
  });
  return out;
}

void check_interval(std::uint64_t from, std::uint64_t to) {
  if (from > to) throw Refused("interval [" + std::to_string(from) + ", " + std::to_string(to) + ") is backwards");
}

}  // namespace

const char* reason_name(DiscardReason reason) {
  static constexpr std::array kNames = {"overwritten", "blended", "carry_limit", "lost",  "stale",
                                        "nonfinite",   "refused", "in_flight",   "absent"};
  static_assert(kNames.size() == static_cast<std::size_t>(DiscardReason::kAbsent) + 1);
  return reason <= DiscardReason::kAbsent ? kNames[static_cast<std::size_t>(reason)] : "unknown";
}

// ---- STEP: clock, steps, tokens, n (u64 each), then n times fragment (u32), epoch, n (u64 each); little-endian ----

namespace {

constexpr std::size_t kStepFixed = 32, kStepEach = 20;

void put(std::string& out, std::uint64_t value, std::size_t width) {
  for (std::size_t i = 0; i < width; ++i) out.push_back(static_cast<char>(value >> (8 * i) & 0xff));
}

std::uint64_t get(Bytes bytes, std::size_t offset, std::size_t width) {
  std::uint64_t value = 0;
  for (std::size_t i = 0; i < width; ++i) value |= std::to_integer<std::uint64_t>(bytes[offset + i]) << (8 * i);
  return value;
}

std::nullopt_t refuse_step(std::string* why, const std::string& text) {
  if (why) *why = text;
  return std::nullopt;
}

}  // namespace

std::string encode(const Step& m) {
  std::string out;
  out.reserve(kStepFixed + kStepEach * m.adopted.size());
  for (const std::uint64_t value : {m.clock, m.steps, m.tokens, std::uint64_t{m.adopted.size()}}) put(out, value, 8);
  for (const Adopted& a : m.adopted) {
    put(out, a.fragment, 4);
    put(out, a.version.epoch, 8);
    put(out, a.version.n, 8);
  }
  return out;
}

std::optional<Step> decode_step(Bytes bytes, std::string* why) {
  if (bytes.size() < kStepFixed) {
    return refuse_step(why, "STEP: has " + std::to_string(bytes.size()) + " bytes, at least 32 are needed");
  }
  Step m;
  m.clock = get(bytes, 0, 8);
  m.steps = get(bytes, 8, 8);
  m.tokens = get(bytes, 16, 8);
  const std::uint64_t count = get(bytes, 24, 8);
  const std::size_t rest = bytes.size() - kStepFixed;
  if (rest % kStepEach != 0 || count != rest / kStepEach) {
    return refuse_step(why, "STEP: announces " + std::to_string(count) + " adoptions in " + std::to_string(rest) + " bytes");
  }
  m.adopted.reserve(count);
  for (std::size_t at = kStepFixed; at < bytes.size(); at += kStepEach) {
    m.adopted.push_back({static_cast<FragmentId>(get(bytes, at, 4)), {get(bytes, at + 4, 8), get(bytes, at + 12, 8)}});
  }
  return m;
}

// ---- HEARTBEAT ----

namespace {

std::map<std::string, std::uint64_t> read_discarded(const Map& map, const char* key) {
  std::map<std::string, std::uint64_t> discarded;
  for (const Value& tokens : Map(map.at(key), key).entries()) {
    const std::string reason(tokens.key);
    if (reason.size() > kMaxShort || !is_clean_text(reason, false)) throw Refused("discarded has a bad name");
    discarded[reason] = as_uint(tokens, "discarded." + reason);
  }
  return discarded;
}

std::map<std::string, std::string> read_script(const Map& map, const char* key) {
  auto script = read_settings(map, key);
  const auto is_unfit = [](const auto& entry) { return entry.second.size() > kMaxShort || !is_clean_text(entry.second, false); };
  if (script.size() > 16 || std::ranges::any_of(script, is_unfit)) throw Refused("script must have at most 16 short lines");
  return script;
}

constexpr auto kHeartbeatFields = [](auto& io, auto& m) {
  io.field("probe", m.probe);
  io.field("discarded", m.discarded, form(read_discarded));
  io.field("lr", m.lr);
  io.field_if(m.orthogonal, "orthogonal", m.orthogonal);
  io.field_if(m.stride != 0.0, "stride", m.stride);
  io.field_if(m.peak_stride != 0.0, "peak_stride", m.peak_stride);
  io.field_if(m.momentum.has_value(), "momentum", m.momentum);
  io.require(m.momentum.value_or(0.0) <= 1.0, "momentum must be between 0 and 1");
  io.field_if(m.scalable, "scalable", m.scalable);
  io.field_if(m.rate_scale != 1.0, "rate_scale", m.rate_scale);
  io.require(InnerScale{.rate = m.rate_scale}.is_valid(), "rate_scale must be above 0 and at most 1000");
  io.field_if(m.inner_scale.has_value(), "inner_scale", m.inner_scale);
  io.field_if(m.rule_state.has_value(), "rule_state", m.rule_state, text_form(kMaxRuleStateBytes, true));
  io.field_if(m.stopped_early, "stopped_early", m.stopped_early);
  io.field_if(!m.siblings.empty(), "siblings", m.siblings);
  io.field_if(!m.script.empty(), "script", m.script, form(read_script));
  io.field_if(m.batches != 0, "batches", m.batches);
  io.field_if(m.spent.downloading_s != 0.0, "downloading_s", m.spent.downloading_s);
  io.field_if(m.spent.evaluating_s != 0.0, "evaluating_s", m.spent.evaluating_s);
  // A body may hold only finite numbers, so any other loss travels as a flag.
  const auto read_flag = [&m](const Map& map, const char* key) {
    return map.boolean(key) ? std::numeric_limits<double>::quiet_NaN() : m.loss;
  };
  io.field_if(m.loss && std::isfinite(*m.loss), "loss", m.loss, form(read_signed_number));
  io.field_if(m.loss && !std::isfinite(*m.loss), "loss_not_finite", m.loss, form([](double) { return json(true); }, read_flag));
};

// Most heartbeats say nothing. Never destroyed: I/O threads may outlive the statics.
const std::string& plain_heartbeat() {
  static const auto* bytes = new std::string(encode_fields(Heartbeat{}, kHeartbeatFields));
  return *bytes;
}

}  // namespace

std::string encode(const Heartbeat& m) { return m == Heartbeat{} ? plain_heartbeat() : encode_fields(m, kHeartbeatFields); }

std::optional<Heartbeat> decode_heartbeat(Bytes bytes, std::string* why) {
  if (bytes.empty() || std::ranges::equal(bytes, std::as_bytes(std::span(plain_heartbeat())))) return Heartbeat{};
  return decode_fields<Heartbeat>(bytes, why, "HEARTBEAT", kHeartbeatFields);
}

// ---- ARM, PULL, BEGIN, VERDICT ----

namespace {

constexpr auto kArmFields = [](auto& io, auto& m) { io.field("fragments", m.fragments, form(read_fragments)); };

constexpr auto kPullFields = [](auto& io, auto& m) {
  io.field("kind", m.kind, enum_form(PayloadKind::kAnchor));
  io.field("fragment", m.fragment);
  io.field("round", m.round);
  io.field("clock", m.clock);
  io.field("merged_to", m.merged_to);
  io.field("held_to", m.held_to);
  io.field_if(m.step > 0, "step", m.step);
  io.field_if(!m.base.none(), "base", m.base);
  io.field_if(m.coarseness > 0, "coarseness", m.coarseness, uint_form(kernels::kMostCoarseness));
};

constexpr auto kBeginFields = [](auto& io, auto& m) {
  io.field("kind", m.kind, enum_form(PayloadKind::kOwn));
  io.field("fragment", m.fragment);
  io.field("round", m.round);
  io.field("base", m.base);
  if (is_change(m.kind)) io.field("previous", m.previous);
  io.field("from", m.from);
  io.field("to", m.to);
  io.check([&] { check_interval(m.from, m.to); });
  io.field("c_steps", m.c_steps);
  io.field_if(m.step > 0, "step", m.step);
  io.field("clock", m.clock);
  io.field("merged", m.merged, form(merged_json, read_merged));
  io.field_if(m.digest != 0, "digest", m.digest);
  io.field_if(m.coarseness > 0, "coarseness", m.coarseness, uint_form(kernels::kMostCoarseness));
};

constexpr auto kVerdictFields = [](auto& io, auto& m) {
  io.field("fragment", m.fragment);
  io.field("from", m.from);
  io.field("to", m.to);
  io.check([&] { check_interval(m.from, m.to); });
  io.field("reason", m.reason, enum_form(DiscardReason::kRefused));
  io.field("readopt", m.readopt);
  io.field("text", m.text, text_form(kMaxLong, true));
};

}  // namespace

std::string encode(const Arm& m) { return encode_fields(m, kArmFields); }
std::optional<Arm> decode_arm(Bytes bytes, std::string* why) { return decode_fields<Arm>(bytes, why, "ARM", kArmFields); }

std::string encode(const Pull& m) { return encode_fields(m, kPullFields); }
std::optional<Pull> decode_pull(Bytes bytes, std::string* why) { return decode_fields<Pull>(bytes, why, "PULL", kPullFields); }

std::string encode(const Begin& m) { return encode_fields(m, kBeginFields); }
std::optional<Begin> decode_begin(Bytes bytes, std::string* why) { return decode_fields<Begin>(bytes, why, "BEGIN", kBeginFields); }

std::string encode(const Verdict& m) { return encode_fields(m, kVerdictFields); }
std::optional<Verdict> decode_verdict(Bytes bytes, std::string* why) {
  return decode_fields<Verdict>(bytes, why, "VERDICT", kVerdictFields);
}

}  // namespace diloco
