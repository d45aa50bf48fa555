#include "diloco/fragment/buffers.h"

#include <fmt/format.h>

#include <algorithm>
#include <string_view>
#include <unordered_set>

namespace diloco {

bool is_verbatim(const TensorSpec& tensor) {
  return tensor.buffer && (tensor.buffer_dtype == "bool" || tensor.buffer_dtype.find("int") != std::string::npos);
}

Layout without_buffers(Layout layout) { return without_other_buffers(std::move(layout), {}); }

Layout without_other_buffers(Layout own, const Layout& run) {
  std::unordered_set<std::string_view> names;
  for (const TensorSpec& tensor : run.tensors) names.insert(tensor.name);
  std::erase_if(own.tensors, [&](const TensorSpec& tensor) { return tensor.buffer && !names.contains(tensor.name); });
  return own;
}

Plan plan_with_buffers(const Layout& layout, const std::function<Plan(const Layout&)>& plan_parameters) {
  std::vector<std::uint32_t> parameters;
  std::map<std::string, std::vector<std::uint32_t>> by_module;
  for (std::uint32_t i = 0; i < layout.tensors.size(); ++i) {
    const TensorSpec& tensor = layout.tensors[i];
    (tensor.buffer ? by_module[tensor.name.substr(0, tensor.name.rfind('.') + 1)] : parameters).push_back(i);
  }
  Plan plan = plan_parameters(without_buffers(layout));
  for (Fragment& fragment : plan.fragments) {
    for (std::uint32_t& tensor : fragment.tensors) tensor = parameters[tensor];
    std::map<std::uint32_t, Rows> ranges;
    for (const auto& [tensor, rows] : fragment.rows) ranges[parameters[tensor]] = rows;
    fragment.rows = std::move(ranges);
  }
  for (const auto& [name, buffers] : by_module) {
    Fragment& lightest = *std::ranges::min_element(plan.fragments, {}, &Fragment::numel);
    for (const std::uint32_t buffer : buffers) {
      lightest.tensors.push_back(buffer);
      lightest.numel += layout.tensors[buffer].numel();
    }
  }
  return plan;
}

std::string fixed_difference(const Layout& of_learner, const Layout& of_run) {
  const auto is_mask = [](std::string_view text) { return text.find(' ') != std::string_view::npos; };
  std::vector<std::string> names;
  for (const auto& [name, text] : of_learner.fixed) {
    const auto theirs = of_run.fixed.find(name);
    if (theirs == of_run.fixed.end() || theirs->second == text || is_mask(text) || is_mask(theirs->second)) continue;
    if (std::ranges::find(of_run.tensors, name, &TensorSpec::name) == of_run.tensors.end()) names.push_back(name);
  }
  if (names.empty()) return {};
  return fmt::format(
      "frozen tensors differ from those that the run began with: {}. They are not synchronised, so the learners train "
      "different models unless you have changed them for all",
      name_list(names));
}

}  // namespace diloco
