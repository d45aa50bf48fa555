#include "diloco/watch/joined_status.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cstdint>
#include <initializer_list>
#include <limits>
#include <map>
#include <nlohmann/json.hpp>
#include <set>
#include <utility>
#include <vector>

namespace diloco::watch {
namespace {

using nlohmann::json;
using Values = std::vector<const json*>;  // what the shards say about one thing
using Rule = json (*)(const Values&);     // it is given at least one value

// Under C++20, nlohmann-json 3.10 compares arrays wrongly.
bool is_less(const json& a, const json& b) {
  return a.is_array() && b.is_array() ? std::lexicographical_compare(a.begin(), a.end(), b.begin(), b.end(), is_less) : a < b;
}

json highest(const Values& values) {
  return *std::ranges::max(values, [](const json* a, const json* b) { return is_less(*a, *b); });
}

json lowest(const Values& values) {
  return *std::ranges::min(values, [](const json* a, const json* b) { return is_less(*a, *b); });
}

template <typename Number>
Number sum_as(const Values& values) {
  Number sum = 0;
  for (const json* value : values) sum += value->get<Number>();
  return sum;
}

json distinct_texts(const Values& values) {
  std::vector<std::string> texts;
  for (const json* value : values) {
    const auto& text = value->get_ref<const std::string&>();
    if (!text.empty() && std::ranges::find(texts, text) == texts.end()) texts.push_back(text);
  }
  return fmt::format("{}", fmt::join(texts, ", "));
}

// Numbers are summed, texts are listed, and a flag holds if it holds anywhere.
json total(const Values& values) {
  if (values.front()->is_string()) return distinct_texts(values);
  if (values.front()->is_boolean()) return highest(values);
  return std::ranges::all_of(values, &json::is_number_unsigned) ? json(sum_as<std::uint64_t>(values)) : json(sum_as<double>(values));
}

json choices(const Values& values) {
  std::set<std::string> texts;
  for (const json* value : values) texts.insert(value->get<std::string>());
  return fmt::format("{}", fmt::join(texts, kBetweenChoices));
}

// While the model grows, one shard may know more fragments than another.
json newest_versions(const Values& lists) {
  json newest = json::array();
  for (const json* list : lists) {
    for (std::size_t p = 0; p < list->size(); ++p) newest[p] = std::max(newest[p], list->at(p), is_less);
  }
  return newest;
}

Values members(const Values& objects, const std::string& key) {
  Values found;
  for (const json* object : objects) {
    if (const auto member = object->find(key); member != object->end() && !member->is_null()) found.push_back(&*member);
  }
  return found;
}

// Objects are combined key by key.
json combined(Rule rule, const Values& values) {
  if (!values.front()->is_object()) return rule(values);
  std::map<std::string, Values> by_key;
  for (const json* object : values) {
    for (const auto& [key, value] : object->get_ref<const json::object_t&>()) by_key[key].push_back(&value);
  }
  json out = json::object();
  for (const auto& [key, each] : by_key) out[key] = combined(rule, each);
  return out;
}

// A key that no shard has is not added.
void combine(json& out, const Values& objects, Rule rule, std::initializer_list<const char*> keys) {
  for (const char* key : keys) {
    if (const Values values = members(objects, key); !values.empty()) out[key] = combined(rule, values);
  }
}

json sorted_rows(const Values& lists, const char* key) {
  json::array_t rows;
  for (const json* list : lists) rows.insert(rows.end(), list->begin(), list->end());
  std::ranges::stable_sort(rows, {}, [key](const json& row) { return row.at(key).get<std::uint64_t>(); });
  return rows;
}

// One shard's row of a learner.
struct Sighting {
  const json* row;
  double fragments;  // that the shard owns

  // The least is that of the shard which sees the learner in the best state, and has heard from it last.
  std::pair<int, double> remoteness() const {
    const json& state = row->at("state");
    return {state == "live" ? 0 : state == "stalled" ? 1 : 2, row->at("last_contact_s")};
  }
};

// The shards' transfers follow each other as long as they fit into the interval. Beyond that they share the link, and the time that each
// shard measures includes the waits for the others.
json on_one_link(const Values& times, double interval_s) {
  return std::max(highest(times).get<double>(), std::min(sum_as<double>(times), interval_s));
}

// The time between two syncs that a shard aims for. It is infinite until a step has been timed.
double interval_s(const json& status) {
  const json& fitted = status.value("fitted", json::object());
  const double steps = std::stod((fitted.contains("sync_every") ? fitted : status.at("settings")).at("sync_every").get<std::string>());
  const double step_s = status.at("timings").at("step_s");
  return step_s > 0.0 ? steps * step_s : std::numeric_limits<double>::infinity();
}

json joined_learner(const std::vector<Sighting>& sightings, double interval_s) {
  json out = *std::ranges::min(sightings, {}, &Sighting::remoteness).row;
  Values all_rows, current, connected;  // a shard may still have the row of an earlier incarnation
  double merged = 0.0, fragments = 0.0;
  for (const auto& [row, owned] : sightings) {
    all_rows.push_back(row);
    if (row->at("incarnation") != out.at("incarnation")) continue;
    current.push_back(row);
    if (row->at("state") != "gone") connected.push_back(row);
    merged += row->at("merged_fraction").get<double>() * owned;
    fragments += owned;
  }
  out["merged_fraction"] = merged / std::max(1.0, fragments);
  for (const char* key : {"loss", "loss_finite"}) {
    if (!connected.empty() && connected.front()->contains(key)) out[key] = connected.front()->at(key);  // Shard 0 hears it most often.
  }
  combine(out, all_rows, total, {"ledger", "outliers", "suspect"});
  combine(out, all_rows, highest, {"lives"});
  combine(out, current, total, {"pending_tokens", "bad_payloads", "finished", "upload_bytes_per_sync", "download_bytes_per_sync"});
  for (const char* key : {"upload_s_per_sync", "download_s_per_sync"}) {
    if (const Values times = members(current, key); !times.empty()) out[key] = on_one_link(times, interval_s);
  }
  combine(out, current, highest, {"step", "clock", "tokens"});
  combine(out, current, lowest, {"last_contact_s"});
  combine(out, current, newest_versions, {"versions"});
  // A mean would hide a learner that one shard of several never merges.
  combine(out, connected, lowest, {"in_rounds", "parts_connected"});
  return out;
}

json joined_learners(const Values& statuses) {
  std::vector<std::string> ids;  // in the order in which the shards list them
  std::map<std::string, std::vector<Sighting>> by_id;
  for (const json* status : statuses) {
    for (const json& row : status->at("learners")) {
      const auto [entry, is_new] = by_id.try_emplace(row.at("id").get<std::string>());
      if (is_new) ids.push_back(entry->first);
      entry->second.push_back({&row, static_cast<double>(status->at("fragments").size())});
    }
  }
  json rows = json::array();
  for (const std::string& id : ids) rows.push_back(joined_learner(by_id.at(id), interval_s(*statuses.front())));
  return rows;
}

std::string joined_waiting(const json& answers) {
  std::set<std::string> distinct;
  std::vector<std::string> by_shard;
  for (const json& answer : answers) {
    const std::string text = answer.at("status").empty() ? answer.at("error") : answer.at("status").at("waiting");
    distinct.insert(text);
    if (!text.empty()) by_shard.push_back(fmt::format("shard {}: {}", answer.at("index").dump(), text));
  }
  return distinct.size() == 1 ? *distinct.begin() : fmt::format("{}", fmt::join(by_shard, "; "));
}

json shard_row(const json& answer) {
  json row;
  for (const char* key : {"index", "address", "error"}) row[key] = answer.at(key);
  const json& status = answer.at("status");
  if (status.empty()) return row;
  for (const char* key : {"epoch", "uptime_s", "run_tokens", "rounds_merged", "bytes"}) row[key] = status.at(key);
  row["fragments"] = status.at("fragments").size();
  row["rss_bytes"] = status.at("memory").at("rss_bytes");
  if (status.contains("hosted")) row["hosted"] = status.at("hosted");
  return row;
}

}  // namespace

json joined_status(const json& answers) {
  Values each;
  for (const json& answer : answers) {
    if (!answer.at("status").empty()) each.push_back(&answer.at("status"));
  }
  json out = *each.at(0);  // its mode, quorum and settings stand for all
  if (answers.size() == 1) return out;
  out.erase("shard");
  combine(out, each, total, {"rounds_merged", "completeness", "refused", "downlink", "memory", "bytes", "frames", "cut", "ledger"});
  combine(out, each, total, {"storage", "capture", "merge_device"});
  combine(out, each, highest,
          {"epoch", "run_tokens", "trained", "counted_tokens", "counted_steps", "merged_tokens", "paused", "sent_away", "stale", "timings",
           "effective", "time"});
  if (const Values scales = members(members(each, "effective"), "inner_scale"); !scales.empty()) {
    out["effective"]["inner_scale"] = *scales.front();  // Learners follow that of shard 0.
  }
  combine(out, each, highest, {"last_refused", "stopped_early", "unit"});
  combine(out, each, lowest, {"uptime_s", "ended"});
  combine(out, each, choices, {"fitted"});
  if (out.contains("rule") && !out["rule"].empty()) combine(out["rule"], members(each, "rule"), lowest, {"factors"});
  const Values snapshots = members(each, "snapshot");
  combine(out["snapshot"], snapshots, lowest, {"began_from"});
  combine(out["snapshot"], snapshots, highest, {"held"});
  if (const Values sites = members(each, "sites"); !sites.empty()) {
    out["sites"] = *sites.front();
    combine(out["sites"], sites, highest, {"stopping", "confirmed", "awaits_weights"});
    combine(out["sites"], sites, lowest, {"final", "asked_s"});
    if (sites.size() < each.size()) out["sites"]["final"] = false;
  }
  out["fragments"] = sorted_rows(members(each, "fragments"), "index");
  out["rounds"] = sorted_rows(members(each, "rounds"), "round");
  out["learners"] = joined_learners(each);
  out["waiting"] = joined_waiting(answers);
  for (const json& answer : answers) out["shards"].push_back(shard_row(answer));
  return out;
}

}  // namespace diloco::watch
