// The messages that begin a session: HELLO, LANE, WELCOME and REJECT.
#include <set>

#include "diloco/wire/fields.h"

namespace diloco {

using namespace wire_detail;

namespace {

json versions_json(const std::vector<Version>& versions) {
  json list = json::array();
  for (const Version& v : versions) list.push_back(version_json(v));
  return list;
}

std::vector<Version> read_versions(const Map& map, const char* key) {
  std::vector<Version> out;
  map.each(key, [&](const Value& v, const std::string& what) { out.push_back(as_version(v, what)); });
  return out;
}

json layout_json(const Layout& layout) {
  json tensors = json::array();
  for (const TensorSpec& t : layout.tensors) {
    tensors.push_back({{"name", t.name}, {"shape", t.shape}, {"dtype", static_cast<std::uint64_t>(t.dtype)}, {"aliases", t.aliases}});
    if (t.buffer) tensors.back()["buffer"] = t.buffer_dtype;
  }
  return tensors;
}

TensorSpec read_tensor(const Value& value, const std::string& what) {
  const Map map(value, what);
  TensorSpec t;
  t.name = map.text("name", kMaxName);
  if (t.name.empty()) throw Refused(what + ".name is empty");
  map.each("shape", [&](const Value& dim, const std::string& which) {
    t.shape.push_back(static_cast<std::int64_t>(as_uint(dim, which, kMaxNumel)));
  });
  if (t.shape.size() > kMaxDims) throw Refused(what + ".shape has more than " + std::to_string(kMaxDims) + " numbers");
  t.dtype = map.choice("dtype", Dtype::kF64);
  map.each("aliases", [&](const Value& alias, const std::string& which) { t.aliases.push_back(as_text(alias, which, kMaxName)); });
  t.buffer = map.has("buffer");
  if (t.buffer) t.buffer_dtype = map.text("buffer", kMaxShort);
  if (t.buffer && t.buffer_dtype.empty()) throw Refused(what + ".buffer is empty");
  return t;
}

Layout read_layout(const Map& map, const char* key) {
  Layout layout;
  std::set<std::string> names;
  std::uint64_t total = 0;
  map.each(key, [&](const Value& value, const std::string& what) {
    TensorSpec tensor = read_tensor(value, what);
    if (!names.insert(tensor.name).second) throw Refused("tensor '" + tensor.name + "' appears twice");
    const std::uint64_t numel = tensor.numel();
    if (numel > kMaxNumel) throw Refused("tensor '" + tensor.name + "' has more than 2^62 elements");
    if (numel > kMaxNumel - total) throw Refused("the tensors have more than 2^62 elements together");
    total += numel;
    layout.tensors.push_back(std::move(tensor));
  });
  return layout;
}

using FixedTensors = decltype(Layout::fixed);

json fixed_json(const FixedTensors& fixed) {
  json list = json::array();
  for (const auto& [name, text] : fixed) list.push_back(json::array({name, text}));
  return list;
}

FixedTensors read_fixed(const Map& map, const char* key) {
  constexpr std::size_t kMaxPacked = 1 << 20;
  FixedTensors fixed;
  map.each(key, [&](const Value& value, const std::string& what) {
    const auto pair = as_tuple(value, what, 2, "[name, digest]");
    fixed[as_text(pair[0], what, kMaxName)] = as_text(pair[1], what, kMaxPacked);
  });
  return fixed;
}

json plan_json(const Plan& plan) {
  json fragments = json::array();
  for (const Fragment& f : plan.fragments) {
    fragments.push_back({{"tensors", f.tensors}, {"numel", f.numel}, {"shard", f.shard}});
    for (const auto& [tensor, rows] : f.rows) fragments.back()["rows"].push_back(json::array({tensor, rows.first, rows.count}));
  }
  return fragments;
}

std::map<std::uint32_t, Rows> read_rows(const Map& fields, const Layout& layout) {
  std::map<std::uint32_t, Rows> ranges;
  if (!fields.has("rows")) return ranges;
  fields.each("rows", [&](const Value& value, const std::string& what) {
    const auto row = as_tuple(value, what, 3, "[tensor, first row, rows]");
    const auto tensor = static_cast<std::uint32_t>(as_uint(row[0], what, layout.tensors.size()));
    const Rows rows{static_cast<std::int64_t>(as_uint(row[1], what, kMaxNumel)),
                    static_cast<std::int64_t>(as_uint(row[2], what, kMaxNumel))};
    if (!ranges.emplace(tensor, rows).second) throw Refused(what + " is a second range of one tensor");
  });
  return ranges;
}

Plan read_plan(const Map& map, const char* key, const Layout& layout) {
  Plan plan;
  std::vector<bool> placed(layout.tensors.size(), false);
  std::size_t count = 0;
  map.each(key, [&](const Value& value, const std::string& what) {
    const Map fields(value, what);
    Fragment fragment;
    fragment.rows = read_rows(fields, layout);
    fields.each("tensors", [&](const Value& index, const std::string& which) {
      const std::uint64_t i = as_uint(index, which);
      if (i >= placed.size()) {
        throw Refused(which + " is " + std::to_string(i) + ", the layout has " + std::to_string(placed.size()) + " tensors");
      }
      fragment.tensors.push_back(static_cast<std::uint32_t>(i));
      if (placed[i] && !fragment.rows.contains(fragment.tensors.back())) {
        throw Refused("tensor '" + layout.tensors[i].name + "' is in two fragments");
      }
      if (!placed[i]) ++count;
      placed[i] = true;
    });
    if (fragment.tensors.empty()) throw Refused(what + " has no tensors");
    fragment.numel = fields.uint("numel");
    fragment.shard = fields.u32("shard");
    plan.fragments.push_back(std::move(fragment));
  });
  if (const std::string fault = rows_fault(plan, layout); !fault.empty()) throw Refused(fault);
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const std::uint64_t said = plan.fragments[p].numel, numel = numel_of(plan.fragments[p], layout);
    if (said == numel) continue;
    throw Refused(map.name(key) + "[" + std::to_string(p) + "].numel is " + std::to_string(said) + ", its tensors have " +
                  std::to_string(numel));
  }
  if (count != placed.size()) throw Refused("the plan leaves out tensors of the layout");
  return plan;
}

std::vector<std::uint32_t> read_growth(const Map& map, const char* key, const Layout& layout) {
  std::vector<std::uint32_t> sizes;
  map.each(key, [&](const Value& value, const std::string& what) {
    const std::uint64_t size = as_uint(value, what);
    if (size <= (sizes.empty() ? 0 : sizes.back()) || size >= layout.tensors.size()) {
      throw Refused(what + " is " + std::to_string(size) + "; expected ascending sizes below that of the layout, " +
                    std::to_string(layout.tensors.size()));
    }
    sizes.push_back(static_cast<std::uint32_t>(size));
  });
  return sizes;
}

void require_same_length(const char* what, std::size_t got, std::size_t expected) {
  if (got != expected) {
    throw Refused(std::string(what) + " has " + std::to_string(got) + " entries, expected " + std::to_string(expected));
  }
}

// Each box is [offset, shape], absent ones are [].
json part_json(const Part& part) {
  json list = json::array();
  for (const Box& box : part) list.push_back(box.absent ? json::array() : json::array({box.offset, box.shape}));
  return list;
}

std::vector<std::int64_t> as_dims(const Value& value, const std::string& what) {
  const auto* dims = value.get_if<Value::List>();
  if (!dims || dims->size() > kMaxDims) throw Refused(what + " must be a list of at most 64 numbers");
  std::vector<std::int64_t> out;
  for (const Value& dim : *dims) out.push_back(static_cast<std::int64_t>(as_uint(dim, what, kMaxNumel)));
  return out;
}

Part read_part(const Map& map, const char* key) {
  Part part;
  map.each(key, [&](const Value& value, const std::string& what) {
    const auto* pair = value.get_if<Value::List>();
    if (!pair || (!pair->empty() && pair->size() != 2)) throw Refused(what + " must be [] or [offset, shape]");
    Box box;
    box.absent = pair->empty();
    if (!box.absent) {
      box.offset = as_dims(pair->front(), what + ".offset");
      box.shape = as_dims(pair->back(), what + ".shape");
      require_same_length((what + ".shape").c_str(), box.shape.size(), box.offset.size());
    }
    part.push_back(std::move(box));
  });
  return part;
}

using HeldContributions = decltype(Welcome::held);

HeldContributions read_held(const Map& map, const char* key, const Plan& plan) {
  HeldContributions held;
  map.each(key, [&](const Value& value, const std::string& what) {
    const auto row = as_tuple(value, what, 2, "[fragment, to]");
    const auto fragment = as_uint(row[0], what, plan.fragments.size() - 1);
    held.emplace_back(static_cast<FragmentId>(fragment), as_uint(row[1], what));
  });
  return held;
}

// The plan of a HELLO is that of the tensors with which the run began.
Plan read_split_plan(const Map& map, const char* key, const Hello& hello) {
  Layout began = hello.layout;
  if (!hello.grown_from.empty()) began.tensors.resize(hello.grown_from.front());
  return read_plan(map, key, began);
}

// Plan::began_with does not travel. It follows from the size of the layout before its first growth.
Plan read_grown_plan(const Map& map, const char* key, const Welcome& welcome) {
  Plan plan = read_plan(map, key, welcome.layout);
  if (welcome.grown_from.empty()) return plan;
  plan.began_with = fragments_within(plan, welcome.grown_from.front());
  if (plan.began_with == 0) throw Refused("no fragment has only what the run began with");
  return plan;
}

void check_island(const Hello& m) {
  if (m.parts >= 1 && m.parts <= m.ranks && m.parts <= kMaxParts) return;
  throw Refused("ranks = " + std::to_string(m.ranks) + " and parts = " + std::to_string(m.parts) +
                "; expected 1 <= parts <= ranks and at most " + std::to_string(kMaxParts) + " parts");
}

// HELLO and WELCOME describe the model alike.
constexpr auto kModelFields = [](auto& io, auto& m) {
  const auto read_sizes = [&m](const Map& map, const char* key) { return read_growth(map, key, m.layout); };
  io.field("layout", m.layout, form(layout_json, read_layout));
  io.field_if(!m.layout.fixed.empty(), "fixed", m.layout.fixed, form(fixed_json, read_fixed));
  io.field_if(!m.grown_from.empty(), "grown_from", m.grown_from, form(read_sizes));
};

constexpr auto kHelloFields = [](auto& io, auto& m) {
  io.field("learner_id", m.learner_id, text_form(kMaxLearnerId));
  io.require(!m.learner_id.empty(), "learner_id is empty");
  io.field("run_id", m.run_id, text_form(kMaxShort));
  io.field("host", m.host, text_form(kMaxShort));
  io.field("pid", m.pid);
  io.field("role", m.role, enum_form(Role::kMonitor));
  io.field("software", m.software, text_form(kMaxShort));
  io.field("highest_epoch", m.highest_epoch, uint_form(kMaxVersion));
  kModelFields(io, m);
  io.require(m.role != Role::kLearner || !m.layout.tensors.empty(), "the layout has no tensors");
  io.field("adopted", m.adopted, form(versions_json, read_versions));
  io.require(m.adopted.size() <= m.layout.tensors.size(), "adopted has more fragments than there are tensors");
  io.field("merged_to", m.merged_to);
  io.check([&] { require_same_length("merged_to", m.merged_to.size(), m.adopted.size()); });
  if (io.field_if(!m.digests.empty(), "digests", m.digests)) {
    io.check([&] { require_same_length("digests", m.digests.size(), m.adopted.size()); });
  }
  io.field("settings", m.settings);
  io.field("tokens", m.tokens);
  io.field("steps", m.steps);
  io.field("clock", m.clock);
  io.field("downlink_credit", m.downlink_credit);
  io.field_if(true, "codecs", m.codecs, text_form(kMaxShort));
  io.field_if(m.split_plan.size() > 0, "split_plan", m.split_plan,
              form(plan_json, [&m](const Map& map, const char* key) { return read_split_plan(map, key, m); }));
  io.field_if(m.shards > 1, "shards", m.shards);
  io.field_if(m.own_weights != 0, "own_weights", m.own_weights);
  io.field_if(m.gives_state, "gives_state", m.gives_state);
  io.field_if(m.source != Source::kBare, "source", m.source, enum_form(Source::kLaunchedOptimizer));
  io.field_if(!m.contributors.empty(), "contributors", m.contributors);
  io.field_if(m.largest_step != 0, "largest_step", m.largest_step, uint_form(m.tokens));
  io.field_if(!m.rule_state.empty(), "rule_state", m.rule_state, text_form(kMaxRuleStateBytes, true));
  if (!io.field_if(m.ranks > 1, "ranks", m.ranks)) return;
  io.field("parts", m.parts);
  io.check([&] { check_island(m); });
  io.field("part", m.part, form(part_json, read_part));
  io.check([&] { require_same_length("part", m.part.size(), m.parts > 1 ? m.layout.tensors.size() : 0); });
};

constexpr auto kLaneFields = [](auto& io, auto& m) {
  io.field("part", m.part, form(part_json, read_part));
  io.field_if(m.own_weights != 0, "own_weights", m.own_weights);
};

constexpr auto kCardFields = [](auto& io, auto& card) {
  io.field("life", card.life);
  io.field("uptime_s", card.uptime_s);
  io.field("outer_steps", card.outer_steps);
  io.field("siblings", card.siblings);
  io.field("siblings_age_s", card.siblings_age_s);
  io.field("ordered", card.ordered);
};

json card_json(const ShardCard& card) { return write_fields(card, kCardFields); }
ShardCard read_card(const Map& map, const char* key) { return read_fields<ShardCard>(Map(map.at(key), key), kCardFields); }

constexpr auto kWelcomeFields = [](auto& io, auto& m) {
  io.field("lane_token", m.lane_token);
  kModelFields(io, m);
  io.require(!m.layout.tensors.empty(), "the layout has no tensors");
  io.field("plan", m.plan, form(plan_json, [&m](const Map& map, const char* key) { return read_grown_plan(map, key, m); }));
  io.field("settings", m.settings);
  io.field("versions", m.versions, form(versions_json, read_versions));
  io.check([&] { require_same_length("versions", m.versions.size(), m.plan.fragments.size()); });
  io.field("merged_to", m.merged_to);
  io.check([&] { require_same_length("merged_to", m.merged_to.size(), m.plan.fragments.size()); });
  io.field_if(m.card.life != 0, "card", m.card, form(card_json, read_card));
  io.field_if(m.inner_scale != InnerScale{}, "inner_scale", m.inner_scale);
  io.field("held", m.held, form([&m](const Map& map, const char* key) { return read_held(map, key, m.plan); }));
};

constexpr auto kRejectFields = [](auto& io, auto& m) {
  io.field("code", m.code, text_form(kMaxShort));
  io.field("text", m.text, text_form(kMaxLong, true));
};

}  // namespace

std::string encode(const Hello& m) { return encode_fields(m, kHelloFields); }
std::optional<Hello> decode_hello(Bytes bytes, std::string* why) { return decode_fields<Hello>(bytes, why, "HELLO", kHelloFields); }

std::string encode(const Lane& m) { return encode_fields(m, kLaneFields); }
std::optional<Lane> decode_lane(Bytes bytes, std::string* why) { return decode_fields<Lane>(bytes, why, "LANE", kLaneFields); }

std::string encode(const Welcome& m) { return encode_fields(m, kWelcomeFields); }
std::optional<Welcome> decode_welcome(Bytes bytes, std::string* why) {
  return decode_fields<Welcome>(bytes, why, "WELCOME", kWelcomeFields);
}

std::string encode(const Reject& m) { return encode_fields(m, kRejectFields); }
std::optional<Reject> decode_reject(Bytes bytes, std::string* why) { return decode_fields<Reject>(bytes, why, "REJECT", kRejectFields); }

}  // namespace diloco
