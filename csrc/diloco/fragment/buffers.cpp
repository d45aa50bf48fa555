#include "diloco/fragment/buffers.h"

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

std::vector<std::string> other_frozen_tensors(const Layout& of_learner, const Layout& of_run) {
  const auto digest_in = [](std::string_view text) { return text.substr(0, text.find(' ')); };
  std::vector<std::string> names;
  for (const auto& [name, own] : of_learner.fixed) {
    const auto found = of_run.fixed.find(name);
    if (found == of_run.fixed.end()) continue;
    const std::string& theirs = found->second;
    const bool can_take = own != digest_in(own) && theirs != digest_in(theirs);
    if (can_take || digest_in(own) == digest_in(theirs) || own == "copy" || theirs == "copy") continue;
    if (std::ranges::find(of_run.tensors, name, &TensorSpec::name) == of_run.tensors.end()) names.push_back(name);
  }
  return names;
}

}  // namespace diloco
