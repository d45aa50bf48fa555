#include "diloco/core/saved_run.h"

#include <algorithm>

namespace diloco {

std::vector<std::vector<float>> weights_by_tensor(const Layout& layout, const Plan& plan,
                                                  const std::vector<std::shared_ptr<const FragmentState>>& fragments) {
  if (std::find(fragments.begin(), fragments.end(), nullptr) != fragments.end()) return {};
  std::vector<std::vector<float>> result(layout.tensors.size());
  for (FragmentId p = 0; p < plan.size(); ++p) {
    const float* next = fragments.at(p)->theta->f32();
    for (const std::uint32_t tensor : plan.fragments[p].tensors) {
      const std::uint64_t n = layout.tensors[tensor].numel();
      result[tensor].assign(next, next + n);
      next += n;
    }
  }
  return result;
}

}  // namespace diloco
