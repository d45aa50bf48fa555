#include "diloco/core/saved_run.h"

#include <algorithm>
#include <nlohmann/json.hpp>

namespace diloco {

std::shared_ptr<const FragmentState> in_epoch(FragmentState state, std::uint64_t epoch) {
  state.version.epoch = epoch;
  return std::make_shared<FragmentState>(std::move(state));
}

std::string with_merges_elsewhere(const std::string& records, const std::function<std::uint64_t(Incarnation)>& merged_to) {
  if (records.empty()) return records;
  auto all = nlohmann::json::parse(records);
  if (!all.contains("incarnations")) return records;
  for (auto& row : all.at("incarnations")) row[4] = merged_to(row.at(0).get<Incarnation>());
  return all.dump();
}

std::vector<std::vector<float>> weights_by_tensor(const Layout& layout, const Plan& plan,
                                                  const std::vector<std::shared_ptr<const FragmentState>>& fragments) {
  if (std::find(fragments.begin(), fragments.end(), nullptr) != fragments.end()) return {};
  std::vector<std::vector<float>> result(layout.tensors.size());
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const float* next = fragments.at(p)->theta->f32();
    for (const std::uint32_t tensor : plan.fragments[p].tensors) {
      const TensorSpec& spec = layout.tensors[tensor];
      const std::optional<Rows> rows = plan.fragments[p].rows_of(tensor);
      const std::uint64_t n = numel_of(spec, rows);
      result[tensor].resize(spec.numel());
      std::copy_n(next, n, result[tensor].data() + first_element(spec, rows));
      next += n;
    }
  }
  return result;
}

}  // namespace diloco
