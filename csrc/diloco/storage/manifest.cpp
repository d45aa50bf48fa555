#include "diloco/storage/manifest.h"

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "diloco/base/checksum.h"
#include "diloco/base/errors.h"

namespace diloco {
namespace {

using nlohmann::json;

constexpr int kFormat = 1;
// Around the manifest's own object. Every byte of the file is either compared or in the checksum.
constexpr const char* kBegin = "{\"format\":";
constexpr const char* kEnd = "}\n";
std::string envelope(int format, std::uint64_t sum) {
  return fmt::format("{}{},\"checksum\":\"{:016x}\",\"manifest\":", kBegin, format, sum);
}
std::uint64_t sum_of(const std::string& text) { return checksum(std::as_bytes(std::span(text))); }

json to_json(const RunModel& model) {
  json tensors = json::array(), fragments = json::array(), extents = json::array();
  for (const auto& tensor : model.layout.tensors) {
    tensors.push_back({{"name", tensor.name}, {"shape", tensor.shape}, {"dtype", dtype_name(tensor.dtype)},
                       {"aliases", tensor.aliases}});
  }
  for (const auto& fragment : model.plan.fragments) {
    fragments.push_back({{"tensors", fragment.tensors}, {"shard", fragment.shard}});
  }
  for (const auto& extent : model.extents) extents.push_back({extent.tensors, extent.fragments});
  return {{"tensors", tensors}, {"fragments", fragments}, {"began_with", model.plan.began_with}, {"extents", extents}};
}

Dtype dtype_of(const std::string& name) {
  for (const Dtype dtype : {Dtype::kF32, Dtype::kBf16, Dtype::kF16, Dtype::kF64}) {
    if (name == dtype_name(dtype)) return dtype;
  }
  throw ConfigError("unknown dtype '" + name + "'");
}

RunModel model_of(const json& from) {
  RunModel model;
  for (const auto& tensor : from.at("tensors")) {
    model.layout.tensors.push_back({tensor.at("name"), tensor.at("shape"), dtype_of(tensor.at("dtype")), tensor.at("aliases")});
  }
  check_layout(model.layout);
  std::uint32_t shards = 1;
  for (const auto& given : from.at("fragments")) {
    Fragment fragment{given.at("tensors"), 0, given.at("shard")};
    for (const auto tensor : fragment.tensors) fragment.numel += model.layout.tensors.at(tensor).numel();
    shards = std::max(shards, fragment.shard + 1);
    model.plan.fragments.push_back(std::move(fragment));
  }
  model.plan.began_with = from.at("began_with");
  check_plan(model.plan, model.layout, shards);
  for (const auto& extent : from.at("extents")) model.extents.push_back({extent.at(0), extent.at(1)});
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
  if (manifest.model) out["model"] = to_json(*manifest.model);
  const std::string text = out.dump();
  return envelope(kFormat, sum_of(text)) + text + kEnd;
}

Manifest decode_manifest(const std::string& text) {
  int format = 0;
  if (text.starts_with(kBegin)) format = std::atoi(text.c_str() + std::string(kBegin).size());
  if (format > kFormat) {
    throw ConfigError(fmt::format("was written by a newer diloco (format {}, this one reads {}): use that version", format, kFormat));
  }
  const std::size_t head = envelope(kFormat, 0).size(), tail = std::string(kEnd).size();
  const std::string body = text.size() > head + tail ? text.substr(head, text.size() - head - tail) : "";
  if (text != envelope(kFormat, sum_of(body)) + body + kEnd) throw StorageError("is damaged: its checksum does not hold");
  try {
    const json from = json::parse(body);
    Manifest manifest;
    manifest.number = from.at("number");
    manifest.epoch = from.at("epoch");
    manifest.settings = from.at("settings");
    if (from.contains("model")) manifest.model = model_of(from.at("model"));
    for (const auto& versions : from.at("fragments")) {
      auto& files = manifest.fragments.emplace_back();
      for (const auto& file : versions) {
        files.push_back({{file.at("version").at(0), file.at("version").at(1)}, file.at("file"), file.at("bytes"), file.at("checksum")});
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
