#include "diloco/base/run_settings.h"

#include <array>
#include <utility>

namespace diloco {
namespace {

// The settings that the preset auto has gained since its first release, each with the value that turns its part of the rule off.
constexpr auto kPartsOfTheRule = std::to_array<std::pair<const char*, const char*>>(
    {{"fit", "false"}, {"iso_floor", "0"}, {"trust_radius", "0"}, {"scale_inner", "false"}});

std::string preset_in(const SettingTexts& settings) { return settings.contains("preset") ? settings.at("preset") : ""; }

}  // namespace

SettingTexts successors_of(const std::string& name, const std::string& value) {
  static const SettingTexts rates = {{"wire_dtype", "wire_bits"}, {"downlink_dtype", "downlink_bits"}};
  static const SettingTexts nearest_bits = {{"e3m0", "4"}, {"int2", "2"}, {"sign1", "1"}, {"topk", "1"}};
  if (!rates.contains(name) || !nearest_bits.contains(value)) return {};
  return {{name, "int4"}, {rates.at(name), nearest_bits.at(value)}};
}

SettingTexts renamed_settings(SettingTexts some) {
  for (const auto& [name, value] : SettingTexts(some)) {
    for (const auto& [successor, text] : successors_of(name, value)) some[successor] = text;
  }
  if (preset_in(some) == "pretrain") some["preset"] = "auto";
  return some;
}

std::set<std::string> migrated_fitted(std::set<std::string> names) {
  if (names.erase("wire_dtype") > 0) names.insert("wire_bits");
  if (names.erase("downlink_dtype") > 0) names.insert("downlink_bits");
  return names;
}

SettingTexts migrated_settings(SettingTexts all) {
  all = renamed_settings(std::move(all));
  if (preset_in(all) == "auto") all.insert(kPartsOfTheRule.begin(), kPartsOfTheRule.end());
  return all;
}

Settings settings_of_run(Settings settings, const SettingTexts& stored) {
  const auto given = settings.given;
  if (!given.contains("preset")) settings.set("preset", stored.contains("preset") ? stored.at("preset") : kDefaultPreset);
  for (const auto& [name, off] : kPartsOfTheRule) {
    if (settings.has_auto_preset() && stored.contains(name) && !given.contains(name)) settings.set(name, stored.at(name));
  }
  settings.given = given;
  return settings;
}

}  // namespace diloco
