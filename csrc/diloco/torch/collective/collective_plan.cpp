#include "diloco/torch/collective/collective_plan.h"

#include <cctype>
#include <sstream>
#include <utility>

#include "diloco/base/errors.h"
#include "diloco/base/run_settings.h"
#include "diloco/merge/merge.h"

namespace diloco {
namespace {

constexpr std::uint64_t kAlignment = 64;

std::uint64_t aligned(std::uint64_t bytes) { return (bytes + kAlignment - 1) / kAlignment * kAlignment; }

void replace_all(std::string& text, const std::string& what, const std::string& by) {
  for (auto at = text.find(what); at != std::string::npos; at = text.find(what, at + by.size())) {
    text.replace(at, what.size(), by);
  }
}

// The reverse of names_by_fragment(); empty if the names are no plan of this layout.
Plan plan_named(const std::vector<std::vector<std::string>>& names, const Layout& layout) {
  std::map<std::string, std::uint32_t> index;
  for (std::uint32_t i = 0; i < layout.tensors.size(); ++i) index[layout.tensors[i].name] = i;
  Plan plan;
  for (const auto& of_fragment : names) {
    Fragment& fragment = plan.fragments.emplace_back();
    for (const std::string& name : of_fragment) {
      const std::size_t bracket = index.contains(name) ? std::string::npos : name.rfind('[');
      const auto found = index.find(name.substr(0, bracket));
      if (found == index.end()) return {};
      fragment.tensors.push_back(found->second);
      if (bracket == std::string::npos) continue;
      std::int64_t first = 0, end = 0;
      char colon = 0;
      if (!(std::istringstream(name.substr(bracket + 1)) >> first >> colon >> end) || first < 0 || end < first) return {};
      fragment.rows[found->second] = {first, end - first};
    }
  }
  if (!rows_fault(plan, layout).empty()) return {};
  for (Fragment& fragment : plan.fragments) fragment.numel = numel_of(fragment, layout);
  try {
    check_plan(plan, layout);
  } catch (const ConfigError&) {
    return {};
  }
  return plan;
}

}  // namespace

Settings collective_settings(const std::map<std::string, std::string>& given) {
  Settings settings = settings_of_run(Settings::from_map(given));
  for (const SettingInfo& setting : settings_table()) {
    const std::string& name = setting.name;
    if (setting.needs_syncer.empty() || !given.contains(name)) continue;
    std::string variable = std::string("DILOCO_") + name;
    for (char& c : variable) c = static_cast<char>(std::toupper(static_cast<unsigned char>(c)));
    throw ConfigError(name + " means nothing without a syncer, " + setting.needs_syncer + "; got " + name + " = " +
                      settings.get(name) + ", leave it out, as an argument and as " + variable);
  }
  const bool any_mode = settings.preset == Preset::kNone || settings.has_auto_preset();
  if (!given.contains("mode") && any_mode) settings.set("mode", "lockstep");
  if (settings.mode != Mode::kLockstep) {
    const std::string from = given.contains("mode") ? "mode = decoupled" : "preset = " + settings.get("preset");
    throw ConfigError("without a syncer all ranks meet at fixed steps, got " + from +
                      ", where no learner waits; use preset = auto, diloco or streaming, mode = lockstep, or a syncer");
  }
  settings.fit = settings.scale_inner = false;
  if (settings.sends_changes() && !given.contains("downlink_dtype")) settings.set("downlink_dtype", "param");  // a preset's
  if (settings.sends_changes()) {
    throw ConfigError("downlink_dtype = " + settings.get("downlink_dtype") + " means nothing without a syncer, every rank makes "
                      "the new weights itself; use param, f32 or bf16");
  }
  settings.validate();
  if (settings.error_feedback || settings.wire_rounding == Rounding::kStochastic) {
    throw ConfigError(std::string("without a syncer ranks keep nothing that the wire left out and round to nearest, got ") +
                      (settings.error_feedback ? "error_feedback = true" : "wire_rounding = stochastic") +
                      "; use adopt = rebase, which loses nothing, or a syncer");
  }
  return settings;
}

Work work_of(const Settings& settings, std::uint64_t tokens, std::uint64_t steps, double lr) {
  return {tokens, steps, tokens > 0 ? contribution_weight(settings.weights, tokens, steps, 0.0, 0) : 0.0, lr};
}

CollectivePlan make_collective_plan(Layout layout, Plan plan, Settings settings, int rank, int ranks) {
  CollectivePlan out;
  out.layout = std::move(layout);
  out.settings = std::move(settings);
  out.rank = rank;
  out.ranks = ranks;
  out.plan = std::move(plan);
  for (FragmentId p = 0; p < out.plan.size(); ++p) {
    FragmentMessage message{fragment_format(out.layout, out.plan, p, out.settings)};
    message.work = aligned(message.contribution.bytes);
    message.bytes = message.work + aligned(sizeof(Work));
    out.messages.push_back(std::move(message));
  }
  return out;
}

std::vector<std::vector<std::string>> names_by_fragment(const Plan& plan, const Layout& layout) {
  std::vector<std::vector<std::string>> names;
  for (const Fragment& fragment : plan.fragments) names.push_back(block_names(fragment, layout));
  return names;
}

CollectivePlan plan_for_state(const CollectivePlan& current, const std::vector<std::vector<std::string>>& names, double iso_floor) {
  Settings settings = current.settings;
  if (settings.has_auto_preset() && !settings.given.contains("iso_floor")) settings.iso_floor = iso_floor;
  Plan plan = resume_plan(current.layout, plan_named(names, current.layout), settings);
  return make_collective_plan(current.layout, std::move(plan), settings, current.rank, current.ranks);
}

std::string first_difference(const Layout& layout, const std::map<std::string, std::string>& settings, int rank,
                             const Layout& layout_of_0, const std::map<std::string, std::string>& settings_of_0) {
  const std::string name = "rank " + std::to_string(rank);
  std::string text = first_difference(layout, layout_of_0);
  if (!text.empty()) {
    replace_all(text, "this learner", name);
    replace_all(text, "the run", "rank 0");
    return text;
  }
  for (const auto& [setting, value] : settings_of_0) {
    const auto found = settings.find(setting);
    const std::string theirs = found == settings.end() ? "none" : found->second;
    if (theirs != value) return name + " has " + setting + " = " + theirs + ", rank 0 has " + value;
  }
  return {};
}

}  // namespace diloco
