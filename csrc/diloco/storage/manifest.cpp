#include "diloco/storage/manifest.h"

#include <algorithm>
#include <charconv>
#include <set>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"

namespace diloco {
namespace {

using nlohmann::json;

constexpr int kFormatOfWholeTensors = 1, kFormatOfRows = 2, kFormat = 3;  // 3 has buffers; the lowest that fits is written
constexpr int kMostLevels = 16;
constexpr std::uint64_t kMostCount = std::uint64_t{1} << 62;  // as on the wire: counting on from it never wraps
// Around the manifest's own object. Every byte of the file is either compared or in the checksum.
constexpr const char* kBegin = "{\"format\":";
constexpr const char* kEnd = "}\n";
std::string envelope(int format, std::uint64_t sum) {
  return fmt::format("{}{},\"checksum\":\"{:016x}\",\"manifest\":", kBegin, format, sum);
}
std::uint64_t sum_of(const std::string& text) { return checksum(std::as_bytes(std::span(text))); }

int format_of(const Manifest& manifest) {
  if (!manifest.model) return kFormatOfWholeTensors;
  if (std::ranges::any_of(manifest.model->layout.tensors, &TensorSpec::buffer)) return kFormat;
  return manifest.model->plan.has_rows() ? kFormatOfRows : kFormatOfWholeTensors;
}

json to_json(const RunModel& model) {
  json tensors = json::array(), fragments = json::array(), extents = json::array();
  for (const auto& tensor : model.layout.tensors) {
    tensors.push_back({{"name", tensor.name}, {"shape", tensor.shape}, {"dtype", dtype_name(tensor.dtype)},
                       {"aliases", tensor.aliases}});
    if (tensor.buffer) tensors.back()["buffer"] = tensor.buffer_dtype;
  }
  for (const auto& fragment : model.plan.fragments) {
    fragments.push_back({{"tensors", fragment.tensors}, {"shard", fragment.shard}});
    for (const auto& [tensor, rows] : fragment.rows) fragments.back()["rows"].push_back({tensor, rows.first, rows.count});
  }
  for (const auto& extent : model.extents) extents.push_back({extent.tensors, extent.fragments});
  json out = {{"tensors", tensors}, {"fragments", fragments}, {"began_with", model.plan.began_with}, {"extents", extents}};
  if (!model.layout.fixed.empty()) out["fixed"] = model.layout.fixed;
  return out;
}

// The library would convert any number to any other, and let the last of two equal keys win.
json parse_strictly(const std::string& text) {
  using Event = json::parse_event_t;
  std::vector<std::set<std::string>> keys;  // of the objects that are open
  return json::parse(text, [&](int depth, Event event, json& value) {
    if (depth > kMostLevels) throw ConfigError("it is nested too deeply");
    if (event == Event::object_start) keys.emplace_back();
    if (event == Event::object_end) keys.pop_back();
    if (event == Event::key && !keys.back().insert(value.get<std::string>()).second) {
      throw ConfigError("key " + value.dump() + " is repeated");
    }
    if (value.is_number() && !value.is_number_unsigned()) throw ConfigError("expected a count, got " + value.dump());
    return true;
  });
}

std::uint64_t count_of(const json& number) {
  if (number.get<std::uint64_t>() > kMostCount) throw ConfigError("expected a count of at most 2^62, got " + number.dump());
  return number;
}

// The syncer indexes layout and plan by them.
void check_extents(const RunModel& model) {
  std::size_t tensors = 0;
  bool fit = true;
  for (const auto& extent : model.extents) {
    fit = fit && extent.tensors > tensors && extent.fragments == fragments_within(model.plan, extent.tensors);
    tensors = extent.tensors;
  }
  if (!fit || tensors != model.layout.tensors.size() || model.plan.cycle() != model.extents.front().fragments) {
    throw ConfigError("its extents are not those of its model");
  }
}

RunModel model_of(const json& from) {
  RunModel model;
  for (const auto& tensor : from.at("tensors")) {
    model.layout.tensors.push_back({tensor.at("name"), tensor.at("shape"), dtype_of(tensor.at("dtype")), tensor.at("aliases"),
                                    tensor.contains("buffer"), tensor.value("buffer", "")});
  }
  model.layout.fixed = from.value("fixed", FixedTensors{});
  check_layout(model.layout);
  std::uint32_t shards = 1;
  for (const auto& given : from.at("fragments")) {
    Fragment fragment{given.at("tensors"), 0, given.at("shard")};
    for (const auto& rows : given.value("rows", json::array())) {
      if (!fragment.rows.emplace(rows.at(0).get<std::uint32_t>(), Rows{rows.at(1), rows.at(2)}).second) {
        throw ConfigError("a fragment has two ranges of one tensor");
      }
    }
    shards = std::max(shards, fragment.shard + 1);
    model.plan.fragments.push_back(std::move(fragment));
  }
  if (const std::string fault = rows_fault(model.plan, model.layout); !fault.empty()) throw ConfigError(fault);
  for (Fragment& fragment : model.plan.fragments) fragment.numel = numel_of(fragment, model.layout);
  model.plan.began_with = from.at("began_with");
  check_plan(model.plan, model.layout, shards);
  for (const auto& extent : from.at("extents")) model.extents.push_back({extent.at(0), extent.at(1)});
  check_extents(model);
  return model;
}

}  // namespace

std::string encode_manifest(const Manifest& manifest) {
  json fragments = json::array();
  for (const auto& versions : manifest.fragments) {
    json files = json::array();
    for (const auto& file : versions) {
      files.push_back({{"version", {file.version.epoch, file.version.n}}, {"file", file.name}, {"bytes", file.bytes},
                       {"checksum", file.checksum}});
    }
    fragments.push_back(files);
  }
  json out = {{"number", manifest.number}, {"epoch", manifest.epoch}, {"settings", manifest.settings}, {"fragments", fragments}};
  if (!manifest.ordered.empty()) out["ordered"] = manifest.ordered;
  if (!manifest.data.empty()) out["data"] = manifest.data;
  for (const LaterRecords& records : manifest.later) {
    json versions = json::array();
    for (const Version& version : records.versions) versions.push_back({version.epoch, version.n});
    out["later"].push_back({{"versions", versions}, {"data", records.data}});
  }
  if (manifest.model) out["model"] = to_json(*manifest.model);
  const std::string text = out.dump();
  return envelope(format_of(manifest), sum_of(text)) + text + kEnd;
}

Manifest decode_manifest(const std::string& text) {
  int format = 0;
  if (text.starts_with(kBegin)) std::from_chars(text.data() + std::string(kBegin).size(), text.data() + text.size(), format);
  if (format > kFormat) {
    throw ConfigError(fmt::format("was written by a newer diloco (format {}, this one reads {}): use that version", format, kFormat));
  }
  const std::size_t head = envelope(kFormat, 0).size(), tail = std::string(kEnd).size();
  const std::string body = text.size() > head + tail ? text.substr(head, text.size() - head - tail) : "";
  if (format < kFormatOfWholeTensors || text != envelope(format, sum_of(body)) + body + kEnd) {
    throw StorageError("is damaged: its checksum does not hold");
  }
  try {
    const json from = parse_strictly(body);
    Manifest manifest;
    manifest.number = count_of(from.at("number"));
    manifest.epoch = count_of(from.at("epoch"));
    manifest.settings = migrated_settings(from.at("settings"));
    if (from.contains("ordered")) manifest.ordered = renamed_settings(from.at("ordered"));
    manifest.data = from.value("data", "");
    for (const auto& one : from.value("later", json::array())) {
      LaterRecords& records = manifest.later.emplace_back();
      for (const auto& version : one.at("versions")) records.versions.push_back({count_of(version.at(0)), count_of(version.at(1))});
      records.data = one.at("data");
    }
    if (from.contains("model")) manifest.model = model_of(from.at("model"));
    if (format_of(manifest) != format) throw ConfigError("its format is not that of its plan");
    for (const auto& versions : from.at("fragments")) {
      auto& files = manifest.fragments.emplace_back();
      for (const auto& file : versions) {
        const Version version{count_of(file.at("version").at(0)), count_of(file.at("version").at(1))};
        if (version.epoch > manifest.epoch) throw ConfigError("version " + to_string(version) + " is of a later epoch than the run");
        files.push_back({version, file.at("file"), file.at("bytes"), file.at("checksum")});
        if (files.back().name.find('/') != std::string::npos) throw ConfigError("a file outside the directory");
      }
    }
    if (manifest.fragments.size() != (manifest.model ? manifest.model->plan.size() : 0)) throw ConfigError("fragments are missing");
    return manifest;
  } catch (const std::exception& error) {
    throw StorageError(fmt::format("cannot be understood: {}", error.what()));
  }
}

}  // namespace diloco
