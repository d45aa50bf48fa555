#include "diloco/fragment/explain.h"

#include <fmt/format.h>
#include <fmt/ranges.h>

#include <algorithm>
#include <cmath>
#include <map>
#include <set>

#include "diloco/base/amounts.h"
#include "diloco/fragment/merge_kinds.h"

namespace diloco {
namespace {

Clock first_sync(FragmentId p, const Settings& settings, std::uint32_t fragments) {
  if (settings.mode == Mode::kDecoupled) return first_due(p, settings.sync_every, fragments);
  Clock at = lockstep_adoption(p, 0, settings, fragments);
  while (!lockstep_adopts_at(p, at, settings, fragments)) at += settings.sync_every;
  return at;
}

std::string tensors_text(const std::vector<std::string>& names) {
  constexpr std::size_t kShown = 3;
  if (names.size() <= kShown) return fmt::format("{}", fmt::join(names, ", "));
  const std::vector<std::string> shown(names.begin(), names.begin() + kShown);
  return fmt::format("{}, and {} more", fmt::join(shown, ", "), names.size() - kShown);
}

// Ranges first, so that the few names shown have them.
std::vector<std::string> names_with_rows(const FragmentExplained& fragment) {
  std::vector<std::string> names;
  for (const auto& [name, rows] : fragment.rows) names.push_back(rows_name(name, rows));
  for (const std::string& name : fragment.tensors) {
    if (!fragment.rows.contains(name)) names.push_back(name);
  }
  return names;
}

}  // namespace

PlanExplained explain(const Layout& layout, const Settings& settings) {
  settings.validate();
  const Plan plan = make_plan(layout, settings);
  PlanExplained out;
  out.numel = layout.numel();
  out.asked_fragments = settings.num_fragments;
  std::map<Clock, std::uint64_t> due_bytes;  // by clock within a period
  std::map<Clock, std::uint64_t> due_fragments;
  std::uint64_t all_bytes = 0;
  std::set<std::uint32_t> split;
  for (FragmentId p = 0; p < plan.size(); ++p) {
    FragmentExplained fragment;
    fragment.fragment = p;
    for (const auto tensor : plan.fragments[p].tensors) fragment.tensors.push_back(layout.tensors[tensor].name);
    for (const auto& [tensor, rows] : plan.fragments[p].rows) {
      fragment.rows[layout.tensors[tensor].name] = rows;
      split.insert(tensor);
    }
    fragment.numel = plan.fragments[p].numel;
    fragment.up_bytes = payload_layout(layout, plan, p, PayloadKind::kContribution, settings).bytes;
    const PayloadKind down = settings.sends_changes() ? PayloadKind::kChange : PayloadKind::kImage;
    fragment.down_bytes = payload_layout(layout, plan, p, down, settings).bytes;
    fragment.due = first_sync(p, settings, plan.size());
    due_bytes[fragment.due % settings.sync_every] += fragment.up_bytes;
    ++due_fragments[fragment.due % settings.sync_every];
    all_bytes += fragment.up_bytes;
    out.fragments.push_back(std::move(fragment));
  }
  for (const auto& [clock, bytes] : due_bytes) {
    out.peak_up_bytes = std::max(out.peak_up_bytes, bytes);
    const double even = static_cast<double>(all_bytes) / plan.size() * static_cast<double>(due_fragments[clock]);
    out.ideal_peak_up_bytes = std::max(out.ideal_peak_up_bytes, even);
  }
  for (std::uint32_t i = 0; i < layout.tensors.size(); ++i) {
    const TensorSpec& tensor = layout.tensors[i];
    // numel > total / P without losing the remainder.
    if (plan.size() > 1 && !split.contains(i) && tensor.numel() > out.numel / plan.size()) out.oversized.push_back(tensor.name);
  }
  const std::vector<std::uint32_t> indices(split.begin(), split.end());
  const std::vector<MergeKind> kinds = merge_kinds(layout, indices, settings);
  for (std::size_t i = 0; i < indices.size(); ++i) {
    const TensorSpec& tensor = layout.tensors[indices[i]];
    out.split.push_back(tensor.name);
    const bool made_for_ranges = kinds[i] == MergeKind::kIso && is_floored_table(tensor, settings);
    if (!splits_exactly(tensor, kinds[i]) && !made_for_ranges) out.inexact.push_back(tensor.name);
  }
  return out;
}

std::string to_text(const PlanExplained& plan, const Settings& settings) {
  std::string text = fmt::format("{} elements in {} fragments ({}), each synced every {} steps\n", plan.numel,
                                 plan.fragments.size(), settings.get("fragmenter"), settings.sync_every);
  if (settings.fragmenter != Fragmenter::kStrided && plan.asked_fragments > plan.fragments.size()) {
    text += fmt::format("num_fragments = {} was asked for; there are {} tensors, and never more fragments than tensors\n",
                        plan.asked_fragments, plan.fragments.size());
  }
  text += fmt::format("{:>8}  {:>8}  {:>12}  {:>10}  {:>10}  {}\n", "fragment", "due step", "elements", "up", "down", "tensors");
  for (const auto& fragment : plan.fragments) {
    text += fmt::format("{:>8}  {:>8}  {:>12}  {:>10}  {:>10}  {}\n", fragment.fragment, fragment.due, fragment.numel,
                        bytes_text(fragment.up_bytes),
                        bytes_text(fragment.down_bytes), tensors_text(names_with_rows(fragment)));
  }
  const double ratio =
      plan.ideal_peak_up_bytes > 0.0 ? static_cast<double>(plan.peak_up_bytes) / plan.ideal_peak_up_bytes : 1.0;
  text += fmt::format("peak: {} become due in one step, {:.2f} times what equal fragments would ({})",
                      bytes_text(plan.peak_up_bytes), ratio, bytes_text(std::llrint(plan.ideal_peak_up_bytes)));
  if (!plan.split.empty()) text += fmt::format("\nsplit into row ranges: {}", tensors_text(plan.split));
  if (!plan.inexact.empty()) {
    text += fmt::format("\nmerged range by range, which is not the merge of the whole tensor: {}; fewer fragments keep more whole",
                        tensors_text(plan.inexact));
  }
  if (!plan.oversized.empty()) {
    text += fmt::format("\nlarger than an equal share of the model: {}; the peak cannot be lower, more fragments do not help",
                        tensors_text(plan.oversized));
  }
  return text;
}

}  // namespace diloco
