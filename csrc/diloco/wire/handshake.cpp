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
  if (!map.has("fixed")) return layout;
  map.each("fixed", [&](const Value& value, const std::string& what) {
    const auto pair = as_tuple(value, what, 2, "[name, digest]");
    layout.fixed[as_text(pair[0], what, kMaxName)] = as_text(pair[1], what, kMaxLong);
  });
  return layout;
}

void add_fixed(json& body, const Layout& layout) {
  for (const auto& [name, text] : layout.fixed) body["fixed"].push_back(json::array({name, text}));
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

json card_json(const ShardCard& card) {
  return {{"life", card.life},
          {"uptime_s", card.uptime_s},
          {"outer_steps", card.outer_steps},
          {"siblings", card.siblings},
          {"siblings_age_s", card.siblings_age_s},
          {"ordered", card.ordered}};
}

ShardCard read_card(const Map& map) {
  return {map.uint("life"),
          map.number("uptime_s"),
          map.uint("outer_steps"),
          read_uints(map, "siblings"),
          map.number("siblings_age_s"),
          read_settings(map, "ordered")};
}

}  // namespace

// ---- HELLO ----

std::string encode(const Hello& m) {
  json body({{"learner_id", m.learner_id},
             {"run_id", m.run_id},
             {"host", m.host},
             {"pid", m.pid},
             {"role", static_cast<std::uint64_t>(m.role)},
             {"software", m.software},
             {"highest_epoch", m.highest_epoch},
             {"layout", layout_json(m.layout)},
             {"adopted", versions_json(m.adopted)},
             {"merged_to", m.merged_to},
             {"settings", m.settings},
             {"tokens", m.tokens},
             {"steps", m.steps},
             {"clock", m.clock},
             {"downlink_credit", m.downlink_credit},
             {"codecs", m.codecs}});
  add_fixed(body, m.layout);
  if (!m.grown_from.empty()) body["grown_from"] = m.grown_from;
  if (m.split_plan.size() > 0) body["split_plan"] = plan_json(m.split_plan);
  if (!m.digests.empty()) body["digests"] = m.digests;
  if (m.shards > 1) body["shards"] = m.shards;
  if (m.can_finish) body["can_finish"] = true;
  if (m.own_weights != 0) body["own_weights"] = m.own_weights;
  if (m.gives_state) body["gives_state"] = true;
  if (m.source != Source::kBare) body["source"] = static_cast<std::uint64_t>(m.source);
  if (!m.timeline.empty()) body["timeline"] = m.timeline;
  if (!m.contributors.empty()) body["contributors"] = m.contributors;
  if (m.largest_step != 0) body["largest_step"] = m.largest_step;
  if (!m.rule_state.empty()) body["rule_state"] = m.rule_state;
  if (m.ranks > 1) {
    body["ranks"] = m.ranks;
    body["parts"] = m.parts;
    body["part"] = part_json(m.part);
  }
  return pack(body);
}

std::optional<Hello> decode_hello(Bytes bytes, std::string* why) {
  return decode_map<Hello>(bytes, why, "HELLO", [](const Map& map, Hello& m) {
    m.learner_id = map.text("learner_id", kMaxLearnerId);
    if (m.learner_id.empty()) throw Refused("learner_id is empty");
    m.run_id = map.text("run_id", kMaxShort);
    m.host = map.text("host", kMaxShort);
    m.pid = map.uint("pid");
    m.role = map.choice("role", Role::kMonitor);
    m.software = map.text("software", kMaxShort);
    m.highest_epoch = map.uint("highest_epoch", kMaxVersion);
    m.layout = read_layout(map, "layout");
    if (m.role == Role::kLearner && m.layout.tensors.empty()) throw Refused("the layout has no tensors");
    m.adopted = read_versions(map, "adopted");
    if (m.adopted.size() > m.layout.tensors.size()) throw Refused("adopted has more fragments than there are tensors");
    m.merged_to = read_uints(map, "merged_to");
    require_same_length("merged_to", m.merged_to.size(), m.adopted.size());
    if (map.has("digests")) {
      m.digests = read_uints(map, "digests");
      require_same_length("digests", m.digests.size(), m.adopted.size());
    }
    m.settings = read_settings(map, "settings");
    m.tokens = map.uint("tokens");
    m.steps = map.uint("steps");
    m.clock = map.uint("clock");
    m.downlink_credit = map.uint("downlink_credit");
    if (map.has("codecs")) m.codecs = map.text("codecs", kMaxShort);
    if (map.has("grown_from")) m.grown_from = read_growth(map, "grown_from", m.layout);
    if (map.has("split_plan")) {
      Layout began = m.layout;
      if (!m.grown_from.empty()) began.tensors.resize(m.grown_from.front());
      m.split_plan = read_plan(map, "split_plan", began);
    }
    if (map.has("shards")) m.shards = map.u32("shards");
    if (map.has("can_finish")) m.can_finish = map.boolean("can_finish");
    if (map.has("own_weights")) m.own_weights = map.uint("own_weights");
    if (map.has("gives_state")) m.gives_state = map.boolean("gives_state");
    if (map.has("source")) m.source = map.choice("source", Source::kLaunchedOptimizer);
    if (map.has("timeline")) m.timeline = map.text("timeline", kMaxShort);
    if (map.has("contributors")) m.contributors = read_uints(map, "contributors");
    if (map.has("largest_step")) m.largest_step = map.uint("largest_step", m.tokens);
    if (map.has("rule_state")) m.rule_state = map.text("rule_state", kMaxRuleStateBytes, true);
    if (!map.has("ranks")) return;
    m.ranks = map.u32("ranks");
    m.parts = map.u32("parts");
    if (m.parts < 1 || m.ranks < m.parts || m.parts > kMaxParts) {
      throw Refused("ranks = " + std::to_string(m.ranks) + " and parts = " + std::to_string(m.parts) +
                    "; expected 1 <= parts <= ranks and at most " + std::to_string(kMaxParts) + " parts");
    }
    m.part = read_part(map, "part");
    require_same_length("part", m.part.size(), m.parts > 1 ? m.layout.tensors.size() : 0);
  });
}

// ---- LANE ----

std::string encode(const Lane& m) {
  json body = {{"part", part_json(m.part)}};
  if (m.own_weights != 0) body["own_weights"] = m.own_weights;
  return pack(body);
}

std::optional<Lane> decode_lane(Bytes bytes, std::string* why) {
  return decode_map<Lane>(bytes, why, "LANE", [](const Map& map, Lane& m) {
    m.part = read_part(map, "part");
    if (map.has("own_weights")) m.own_weights = map.uint("own_weights");
  });
}

// ---- WELCOME ----

std::string encode(const Welcome& m) {
  json held = json::array();
  for (const auto& [fragment, to] : m.held) held.push_back(json::array({fragment, to}));
  json body({{"lane_token", m.lane_token},
             {"layout", layout_json(m.layout)},
             {"plan", plan_json(m.plan)},
             {"settings", m.settings},
             {"versions", versions_json(m.versions)},
             {"merged_to", m.merged_to},
             {"held", held}});
  add_fixed(body, m.layout);
  if (!m.grown_from.empty()) body["grown_from"] = m.grown_from;
  if (m.card.life != 0) body["card"] = card_json(m.card);
  if (m.inner_scale != InnerScale{}) body["inner_scale"] = inner_scale_json(m.inner_scale);
  return pack(body);
}

std::optional<Welcome> decode_welcome(Bytes bytes, std::string* why) {
  return decode_map<Welcome>(bytes, why, "WELCOME", [](const Map& map, Welcome& m) {
    m.lane_token = map.uint("lane_token");
    m.layout = read_layout(map, "layout");
    if (m.layout.tensors.empty()) throw Refused("the layout has no tensors");
    m.plan = read_plan(map, "plan", m.layout);
    if (map.has("grown_from")) {
      m.grown_from = read_growth(map, "grown_from", m.layout);
      m.plan.began_with = m.grown_from.empty() ? 0 : fragments_within(m.plan, m.grown_from.front());
      if (!m.grown_from.empty() && m.plan.began_with == 0) throw Refused("no fragment has only what the run began with");
    }
    m.settings = read_settings(map, "settings");
    m.versions = read_versions(map, "versions");
    require_same_length("versions", m.versions.size(), m.plan.fragments.size());
    m.merged_to = read_uints(map, "merged_to");
    require_same_length("merged_to", m.merged_to.size(), m.plan.fragments.size());
    if (map.has("card")) m.card = read_card(Map(map.at("card"), "card"));
    if (map.has("inner_scale")) m.inner_scale = read_inner_scale(map, "inner_scale");
    map.each("held", [&](const Value& value, const std::string& what) {
      const auto row = as_tuple(value, what, 2, "[fragment, to]");
      const auto fragment = as_uint(row[0], what, m.plan.fragments.size() - 1);
      m.held.emplace_back(static_cast<FragmentId>(fragment), as_uint(row[1], what));
    });
  });
}

// ---- REJECT ----

std::string encode(const Reject& m) { return pack({{"code", m.code}, {"text", m.text}}); }

std::optional<Reject> decode_reject(Bytes bytes, std::string* why) {
  return decode_map<Reject>(bytes, why, "REJECT", [](const Map& map, Reject& m) {
    m.code = map.text("code", kMaxShort);
    m.text = map.text("text", kMaxLong, true);
  });
}

}  // namespace diloco
