// The messages of a running session: STEP, HEARTBEAT, ARM, PULL, BEGIN and VERDICT.
#include <algorithm>
#include <cmath>
#include <limits>
#include <set>

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

// For the frequent messages: json's own braces make an array of every pair first, at five allocations each.
struct Entry {
  const char* key;
  mutable json value;  // moved out of its list
};
json map_of(std::initializer_list<Entry> entries) {
  json::object_t map;
  for (const Entry& entry : entries) map.emplace(entry.key, std::move(entry.value));
  return map;
}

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

std::string pack_heartbeat(const Heartbeat& m) {
  json body = map_of({{"probe", m.probe}, {"discarded", m.discarded}, {"lr", m.lr}});
  if (m.orthogonal) body["orthogonal"] = true;
  if (m.stride != 0.0) body["stride"] = m.stride;
  if (m.peak_stride != 0.0) body["peak_stride"] = m.peak_stride;
  if (m.momentum) body["momentum"] = *m.momentum;
  if (m.scalable) body["scalable"] = true;
  if (m.rate_scale != 1.0) body["rate_scale"] = m.rate_scale;
  if (m.inner_scale) body["inner_scale"] = inner_scale_json(*m.inner_scale);
  if (m.rule_state) body["rule_state"] = *m.rule_state;
  if (!m.siblings.empty()) body["siblings"] = m.siblings;
  if (!m.script.empty()) body["script"] = m.script;
  if (m.batches != 0) body["batches"] = m.batches;
  if (m.loss && std::isfinite(*m.loss)) body["loss"] = *m.loss;
  if (m.loss && !std::isfinite(*m.loss)) body["loss_not_finite"] = true;  // a body may hold only finite numbers
  return pack(body);
}

// Most heartbeats say nothing. Never destroyed: I/O threads may outlive the statics.
const std::string& plain_heartbeat() {
  static const auto* bytes = new std::string(pack_heartbeat({}));
  return *bytes;
}

}  // namespace

std::string encode(const Heartbeat& m) { return m == Heartbeat{} ? plain_heartbeat() : pack_heartbeat(m); }

std::optional<Heartbeat> decode_heartbeat(Bytes bytes, std::string* why) {
  if (bytes.empty() || std::ranges::equal(bytes, std::as_bytes(std::span(plain_heartbeat())))) return Heartbeat{};
  return decode_map<Heartbeat>(bytes, why, "HEARTBEAT", [](const Map& map, Heartbeat& m) {
    m.probe = map.boolean("probe");
    for (const Value& tokens : Map(map.at("discarded"), "discarded").entries()) {
      const std::string reason(tokens.key);
      if (reason.size() > kMaxShort || !is_clean_text(reason, false)) throw Refused("discarded has a bad name");
      m.discarded[reason] = as_uint(tokens, "discarded." + reason);
    }
    m.lr = map.number("lr");
    m.orthogonal = map.has("orthogonal") && map.boolean("orthogonal");
    if (map.has("stride")) m.stride = map.number("stride");
    if (map.has("peak_stride")) m.peak_stride = map.number("peak_stride");
    if (map.has("momentum")) m.momentum = map.number("momentum");
    if (m.momentum && (*m.momentum < 0.0 || *m.momentum > 1.0)) throw Refused("momentum must be between 0 and 1");
    m.scalable = map.has("scalable") && map.boolean("scalable");
    if (map.has("rate_scale")) m.rate_scale = map.number("rate_scale");
    if (!InnerScale{.rate = m.rate_scale}.is_valid()) throw Refused("rate_scale must be above 0 and at most 1000");
    if (map.has("inner_scale")) m.inner_scale = read_inner_scale(map, "inner_scale");
    if (map.has("rule_state")) m.rule_state = map.text("rule_state", kMaxRuleStateBytes, true);
    if (map.has("siblings")) m.siblings = read_uints(map, "siblings");
    if (map.has("script")) m.script = read_settings(map, "script");
    const auto is_unfit = [](const auto& entry) { return entry.second.size() > kMaxShort || !is_clean_text(entry.second, false); };
    if (m.script.size() > 16 || std::ranges::any_of(m.script, is_unfit)) throw Refused("script must have at most 16 short lines");
    if (map.has("batches")) m.batches = as_uint(map.at("batches"), "batches");
    if (map.has("loss")) {
      m.loss = as_number(map.at("loss"));
      if (!m.loss) throw Refused("loss must be a number");
    }
    if (map.has("loss_not_finite") && map.boolean("loss_not_finite")) m.loss = std::numeric_limits<double>::quiet_NaN();
  });
}

// ---- ARM, PULL, BEGIN, VERDICT ----

std::string encode(const Arm& m) { return pack(map_of({{"fragments", m.fragments}})); }

std::optional<Arm> decode_arm(Bytes bytes, std::string* why) {
  return decode_map<Arm>(bytes, why, "ARM", [](const Map& map, Arm& m) { m.fragments = read_fragments(map, "fragments"); });
}

std::string encode(const Pull& m) {
  json body = map_of({{"kind", static_cast<std::uint64_t>(m.kind)},
                      {"fragment", m.fragment},
                      {"round", m.round},
                      {"clock", m.clock},
                      {"merged_to", m.merged_to},
                      {"held_to", m.held_to}});
  if (m.step > 0) body["step"] = m.step;
  if (!m.base.none()) body["base"] = version_json(m.base);
  if (m.narrow) body["narrow"] = true;
  return pack(body);
}

std::optional<Pull> decode_pull(Bytes bytes, std::string* why) {
  return decode_map<Pull>(bytes, why, "PULL", [](const Map& map, Pull& m) {
    m.kind = map.choice("kind", PayloadKind::kAnchor);
    m.fragment = map.u32("fragment");
    m.round = map.uint("round");
    m.clock = map.uint("clock");
    m.merged_to = map.uint("merged_to");
    m.held_to = map.uint("held_to");
    if (map.has("step")) m.step = map.uint("step");
    if (map.has("base")) m.base = as_version(map.at("base"), "base");
    m.narrow = map.has("narrow") && map.boolean("narrow");
  });
}

std::string encode(const Begin& m) {
  json body = map_of({{"kind", static_cast<std::uint64_t>(m.kind)},
                      {"fragment", m.fragment},
                      {"round", m.round},
                      {"base", version_json(m.base)},
                      {"from", m.from},
                      {"to", m.to},
                      {"c_steps", m.c_steps},
                      {"clock", m.clock},
                      {"merged", merged_json(m.merged)}});
  if (m.step > 0) body["step"] = m.step;
  if (m.narrow) body["narrow"] = true;
  if (m.digest != 0) body["digest"] = m.digest;
  if (is_change(m.kind)) body["previous"] = version_json(m.previous);
  return pack(body);
}

std::optional<Begin> decode_begin(Bytes bytes, std::string* why) {
  return decode_map<Begin>(bytes, why, "BEGIN", [](const Map& map, Begin& m) {
    m.kind = map.choice("kind", PayloadKind::kNarrowHalfChange);
    m.fragment = map.u32("fragment");
    m.round = map.uint("round");
    m.base = as_version(map.at("base"), "base");
    if (is_change(m.kind)) m.previous = as_version(map.at("previous"), "previous");
    m.from = map.uint("from");
    m.to = map.uint("to");
    check_interval(m.from, m.to);
    m.c_steps = map.uint("c_steps");
    if (map.has("step")) m.step = map.uint("step");
    m.clock = map.uint("clock");
    m.merged = read_merged(map, "merged");
    if (map.has("digest")) m.digest = map.uint("digest");
    m.narrow = map.has("narrow") && map.boolean("narrow");
  });
}

std::string encode(const Verdict& m) {
  return pack({{"fragment", m.fragment},
               {"from", m.from},
               {"to", m.to},
               {"reason", static_cast<std::uint64_t>(m.reason)},
               {"readopt", m.readopt},
               {"text", m.text}});
}

std::optional<Verdict> decode_verdict(Bytes bytes, std::string* why) {
  return decode_map<Verdict>(bytes, why, "VERDICT", [](const Map& map, Verdict& m) {
    m.fragment = map.u32("fragment");
    m.from = map.uint("from");
    m.to = map.uint("to");
    check_interval(m.from, m.to);
    m.reason = map.choice("reason", DiscardReason::kRefused);
    m.readopt = map.boolean("readopt");
    m.text = map.text("text", kMaxLong, true);
  });
}

}  // namespace diloco
