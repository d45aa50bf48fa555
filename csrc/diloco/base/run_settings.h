// The settings of a run, from what its user gives and from what any release has stored of it.
//
// Every reader of stored settings passes them through this file, so a setting or a value that is renamed or removed needs one line in
// renamed_settings(), and none elsewhere.
#pragma once

#include <map>
#include <set>
#include <string>

#include "diloco/base/settings.h"

namespace diloco {

using SettingTexts = std::map<std::string, std::string>;

inline constexpr const char* kDefaultPreset = "auto";

// Returns the settings that stand today for a value which only earlier releases had, or none if it is no such value.
SettingTexts successors_of(const std::string& name, const std::string& value);
// Returns some stored settings under today's names.
SettingTexts renamed_settings(SettingTexts some);
// Does the same for the list of all settings of a run, and adds those that the run is older than, so that it keeps its rule.
SettingTexts migrated_settings(SettingTexts all);
// Does the same for the names of the settings that a run has left to the preset's rule.
std::set<std::string> migrated_fitted(std::set<std::string> names);

// Completes the settings of the user. A new run, whose `stored` settings are empty, gets the default preset. A stored run keeps its
// preset and its rule, unless the user sets them. `stored` must have been migrated. The result is not validated.
Settings settings_of_run(Settings settings, const SettingTexts& stored = {});

}  // namespace diloco
